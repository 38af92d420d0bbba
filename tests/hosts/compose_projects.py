"""Generates Compose projects from the features that decide what `docker compose up` does."""

import random
from dataclasses import dataclass, field
from typing import Any

from tests.hosts.image_registry import PUBLIC

PARTS = (
    "started",
    "healthy",
    "restart",
    "step",
    "pruned step",
    "shared namespace",
    "shared network",
    "shared tag",
    "stopped dependency",
    "stopped client",
    "slow start",
    "env file",
    "profiles",
)
EDITS = ("variable", "env file", "network name", "network label", "mount")
SLOW_PROBE = "echo -n x >>/probes; [ $$(wget -qO- 127.0.0.1) = 1 ] || [ $$(cat /probes) '>' xxxxxxxx ]"
"""Fails for eight seconds in each version but the first, which is longer than the check's retries allow."""


@dataclass
class Project:
    """A project whose images are named after it, so that its twin from the same seed shares no tag with it."""

    name: str
    services: dict[str, dict[str, Any]] = field(default_factory=dict)
    networks: dict[str, dict[str, Any]] = field(default_factory=dict)
    env_file: str = "GREETING=hello\n"
    stopped: set[str] = field(default_factory=set)
    unapplied: str | None = None
    """The kind of edit that the user makes after the start."""
    pruned: set[str] = field(default_factory=set)
    released: set[str] = field(default_factory=set)
    """The images that get a second version."""

    @property
    def images(self) -> set[str]:
        return {service["image"].rpartition("/")[2] for service in self.services.values()}

    def image_of(self, service: str) -> str:
        return self.services[service]["image"].rpartition("/")[2]

    def add(self, name: str, image: str | None = None, **definition: Any) -> None:
        self.services[name] = {"image": f"{PUBLIC}/{self.name}-{image or name}", **definition}

    def depend(self, name: str, dependency: str, **entry: object) -> None:
        entries = self.services[name].setdefault("depends_on", {})
        entries.setdefault(dependency, {"condition": "service_started"}).update(entry)

    def edit(self) -> None:
        kind = self.unapplied
        app = self.services["app"]
        if kind == "variable":
            app["environment"] = {"MODE": "debug"}
        elif kind == "env file":
            self.env_file = "GREETING=bye\n"
        elif kind == "network label":
            self.networks["default"] = {"labels": {"owner": "me"}}
        elif kind == "network name":
            self.networks["default"] = {"name": f"{self.name}-renamed"}
        elif kind == "mount":
            app["volumes"] = ["./files:/files"]


def generate(name: str, parts: set[str], edit: str | None, rng: random.Random) -> Project:
    project = Project(name, unapplied=edit)
    project.add("db")
    project.add("app")
    for part in sorted(parts, key=PARTS.index):
        _add_part(project, part, rng)
    # An update doesn't look up the tag of a stopped service.
    active = sorted(
        {project.image_of(each) for each in project.services.keys() - project.stopped - {"unused"}}
    )
    project.released |= {*rng.sample(active, rng.randint(1, len(active)))}
    return project


def _add_part(project: Project, part: str, rng: random.Random) -> None:
    services = project.services
    core = rng.choice(("db", "app"))
    match part:
        case "started":
            project.depend("app", "db")
        case "healthy" | "slow start":
            probe = SLOW_PROBE if part == "slow start" else "wget -qO- 127.0.0.1"
            services["db"]["healthcheck"] = {"test": probe, "interval": "1s", "retries": 4}
            project.depend("app", "db", condition="service_healthy")
            project.released.add(project.image_of("db"))
        case "restart":
            project.add("proxy")
            project.depend("proxy", core, restart=True)
            project.released.add(project.image_of(core))
        case "step" | "pruned step":
            project.add("migrate", rng.choice(("migrate", "app")), command=["ls"])
            project.depend("migrate", "db")
            project.depend("app", "migrate", condition="service_completed_successfully")
            if part == "pruned step":
                project.pruned.add("migrate")
        case "shared namespace" | "stopped client":
            name = "client" if part == "shared namespace" else "idle"
            port = 81 + len(services)
            project.add(name, network_mode=f"service:{core}", environment={"PORT": str(port)})
            project.released.add(project.image_of(core))
            if part == "stopped client":
                project.stopped.add(name)
        case "shared network":
            project.networks["back"] = {}
            services["db"]["networks"] = ["back"]
            services["app"]["networks"] = ["default", "back"]
        case "shared tag":
            project.add("worker", "app")
            project.released.add(project.image_of("app"))
            if rng.random() < 0.5:
                project.stopped.add("worker")
        case "stopped dependency":
            project.add("cache")
            project.depend("app", "cache")
            project.stopped.add("cache")
        case "env file":
            services["app"]["env_file"] = ["app.env"]
        case "profiles":
            project.add("extra", profiles=["used"])
            project.add("unused", profiles=["unused"])
            project.depend("app", "unused", required=False)
