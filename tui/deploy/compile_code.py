"""Compiles the agent's bytecode, in a form that takes less memory than Python's own.

An agent that compiles its own modules starts slowly and keeps more memory, and a read-only agent can't store the result.
`qd deploy` therefore compiles on the operator's machine, once for all hosts.

`python -m tui.deploy.compile_code` compiles the installation that it runs from. That is for the container image, and for a
host whose Python has another minor version than the operator's.
"""

import ast
import gc
import importlib
import importlib.util
import marshal
import os
import struct
import subprocess
import sys
import sysconfig
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

OPTIMIZED_PACKAGES = (
    *("agent", "discovery"),
    *("asyncssh", "click", "cryptography", "dbus_fast", "h11", "ifaddr", "msgspec", "psutil", "zeroconf"),
)
"""The packages that an agent loads. They lose their docstrings, `assert` statements and function annotations."""
PACKAGES = (*OPTIMIZED_PACKAGES, "tui")
"""The packages that are compiled. `tui` keeps its docstrings, which are the help of `qd`."""
AGENT_MODULES = (
    *("agent.node.command", "agent.node.node", "psutil", "zeroconf.asyncio", "dbus_fast.aio", "h11"),
    *("http", "encodings.idna", "concurrent.futures.thread"),
)
"""Importing these modules loads the parts of the standard library that an agent needs."""
PLAIN_DECORATORS = {
    "property",
    "staticmethod",
    "classmethod",
    "cached_property",
    "abstractmethod",
    "overload",
}
"""Decorators that don't read a function's annotations. Others may, as `singledispatch` does."""
WORKERS_MAX = 8

type File = tuple[str, bytes]
"""A relative path, and the file's content."""


def compiler_id() -> bytes:
    """Returns a value that changes whenever the same source would get different bytecode."""
    return importlib.util.MAGIC_NUMBER + Path(__file__).read_bytes()


def can_compile_for(version: tuple[int, int]) -> bool:
    return version == sys.version_info[:2]


def is_own_compiler(files: Sequence[File]) -> bool:
    """Returns True if the files of a Quarterdeck package include this module, unchanged."""
    return ("tui/deploy/compile_code.py", Path(__file__).read_bytes()) in files


def is_compiled(path: str) -> bool:
    """Returns True if a file in site-packages is a module of PACKAGES."""
    return path.endswith(".py") and path.partition("/")[0] in PACKAGES


def compile_modules(sources: list[File], mtime_s: int) -> list[File]:
    """Returns the bytecode files of modules, which are valid while the sources have the modification time `mtime_s`.

    The names have no `.opt-2` suffix, so that the agent, its helper processes and `qd` all use them without a flag.
    """
    count = min(os.process_cpu_count() or 1, WORKERS_MAX, len(sources))

    def run_worker(number: int) -> list[File]:
        # The columns of tracebacks take memory, and only an option of the interpreter omits them.
        argv = [sys.executable, "-I", "-S", "-Wignore", "-Xno_debug_ranges", __file__, str(mtime_s)]
        request = marshal.dumps(sources[number::count])
        output = subprocess.run(argv, input=request, capture_output=True, check=True).stdout
        compiled: list[File] = marshal.loads(output)
        return compiled

    with ThreadPoolExecutor(WORKERS_MAX) as pool:
        return sorted(file for files in pool.map(run_worker, range(count)) for file in files)


def _compile(path: str, source: bytes, mtime_s: int) -> File:
    package = path.partition("/")[0]
    module: bytes | ast.Module = source
    if package in OPTIMIZED_PACKAGES:
        module = ast.parse(source, path)
        _remove_annotations(module.body)
    code = compile(module, path, "exec", dont_inherit=True, optimize=0 if package == "tui" else 2)
    header = importlib.util.MAGIC_NUMBER + struct.pack("<III", 0, mtime_s, len(source))  # PEP 552
    folder, name = os.path.split(path)
    bytecode = Path(folder, "__pycache__", f"{name.removesuffix('.py')}.{sys.implementation.cache_tag}.pyc")
    return str(bytecode), header + marshal.dumps(code)


def _remove_annotations(statements: Iterable[ast.AST]) -> None:
    """Removes the annotations of functions, for each of which Python would keep a second, hidden function."""
    for statement in statements:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
            decorators = {ast.unparse(each).rpartition(".")[2] for each in statement.decorator_list}
            if decorators <= PLAIN_DECORATORS:
                statement.returns = None
                for node in ast.iter_child_nodes(statement.args):
                    if isinstance(node, ast.arg):
                        node.annotation = None
        for block in ("body", "orelse"):
            _remove_annotations(getattr(statement, block, ()))


def _serve_request(mtime_s: int) -> None:
    """Runs a worker of `compile_modules`, which reads sources from stdin and writes bytecode to stdout."""
    gc.disable()
    compiled = []
    for path, source in marshal.loads(sys.stdin.buffer.read()):
        try:
            compiled.append(_compile(path, source, mtime_s))
        except SyntaxError:
            continue  # Python reports the error if the module is ever imported.
    sys.stdout.buffer.write(marshal.dumps(compiled))


def compile_installation() -> None:
    """Compiles the installed packages. All of their files must have the same modification time."""
    site = Path(sysconfig.get_path("purelib"))
    modules = [path for package in PACKAGES for path in (site / package).rglob("*.py")]
    sources = [(str(path.relative_to(site)), path.read_bytes()) for path in modules]
    for name, bytecode in compile_modules(sources, int(modules[0].stat().st_mtime)):
        (site / name).parent.mkdir(exist_ok=True)
        (site / name).write_bytes(bytecode)
    for module in AGENT_MODULES:
        importlib.import_module(module)


if __name__ == "__main__":
    if sys.argv[1:]:
        _serve_request(int(sys.argv[1]))
    else:
        compile_installation()
