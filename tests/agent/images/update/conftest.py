import pytest

from tests.agent.images.update.model_engine import ModelEngine, Registry, install


@pytest.fixture
def engine(tmp_path, monkeypatch):
    made = ModelEngine(Registry(), tmp_path)
    install(monkeypatch, lambda: made)
    return made
