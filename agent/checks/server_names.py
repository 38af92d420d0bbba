"""Reads the virtual hosts of nginx, Apache and Caddy from their configuration files. Runs in a short-lived process."""

import contextlib
import fnmatch
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path, PurePosixPath

from agent.checks.site_trial import Site, Sites, WebServer

FILE_MAX_BYTES = 1 << 20
FILES_MAX = 2_000
LINKS_MAX = 40
CONFIG_OPTIONS = {"nginx": "-c", "apache": "-f", "caddy": "--config"}
DEFAULT_CONFIGS = {
    "nginx": ("/etc/nginx/nginx.conf", "/usr/local/nginx/conf/nginx.conf"),
    "apache": (
        "/etc/apache2/apache2.conf",
        "/etc/httpd/conf/httpd.conf",
        "/usr/local/apache2/conf/httpd.conf",
    ),
    "caddy": ("/etc/caddy/Caddyfile",),
}
_NGINX_TOKEN = re.compile(r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|\#.*|[{};]|(?:\$\{\w+\}|[^\s{};])+""")
_CADDY_ADDRESS = re.compile(r"(?:(https?)://)?([^:/]+)(?::([0-9]{1,5}))?/?")


class ConfigFiles:
    """Reads files as a server sees them. `root` is the server's root folder, which may be that of a container."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._files_read = 0

    def exists(self, path: PurePosixPath) -> bool:
        return self._resolve(path).is_file()

    def read(self, path: PurePosixPath) -> str:
        """Returns the text of a configuration file.

        Raises OSError if the file is unreadable or too large, or after FILES_MAX reads, which stops circular includes.
        """
        self._files_read += 1
        file = self._resolve(path)
        if self._files_read > FILES_MAX or file.stat().st_size > FILE_MAX_BYTES:
            raise OSError("the configuration is too large")
        return file.read_text("utf-8-sig", "replace")

    def matching(self, pattern: PurePosixPath) -> list[PurePosixPath]:
        """Returns the regular files that an include pattern names."""
        paths = [PurePosixPath("/")]
        for part in pattern.parts[1:]:
            paths = [folder / name for folder in paths for name in self._names(folder, part)]
        return [path for path in paths if self.exists(path)]

    def _names(self, folder: PurePosixPath, pattern: str) -> list[str]:
        if not re.search(r"[*?\[]", pattern):
            return [pattern]
        visible = (entry.name for entry in self._resolve(folder).glob("[!.]*"))
        return sorted(fnmatch.filter(visible, pattern))

    def _resolve(self, path: PurePosixPath) -> Path:
        """Converts a path as the web server sees it to a path that the agent can open.

        Symbolic links are followed here, because the server may run in a container: the kernel would resolve an
        absolute link against the agent's root folder instead of the container's.
        """
        resolved = PurePosixPath("/")
        remaining = list(path.parts)
        links = 0
        while remaining:
            step = PurePosixPath(os.path.normpath(resolved / remaining.pop(0)))
            on_host = self._root.joinpath(*step.parts[1:])
            # The root is itself a link in /proc, which only the kernel can follow.
            if on_host == self._root or not on_host.is_symlink():
                resolved = step
                continue
            links += 1
            if links > LINKS_MAX:
                raise OSError("too many symbolic links")
            remaining = [*on_host.readlink().parts, *remaining]
        return self._root.joinpath(*resolved.parts[1:])


def read_sites(server: WebServer) -> Sites:
    """Returns the virtual hosts of a running server. Raises OSError if its configuration can't be read."""
    process = Path("/proc", str(server.pid))
    # nginx rewrites its command line into one string.
    arguments = os.fsdecode((process / "cmdline").read_bytes()).replace("\0", " ").split()
    # Opened first: a server's own user may not inspect a process that has capabilities.
    root = os.open(process / "root", os.O_PATH)
    with _rights_of(process):
        return Sites(find_sites(server.kind, arguments, ConfigFiles(Path(f"/proc/self/fd/{root}"))))


@contextlib.contextmanager
def _rights_of(process: Path) -> Iterator[None]:
    """Temporarily drops root privileges, and takes on the user and groups of a process (`/proc/PID`).

    Otherwise any user could start a web server whose configuration includes a file that only root may read. The agent
    would take that file's words for site names, and leak them to the server in `Host` headers.
    """
    if os.geteuid() != 0:
        yield
        return
    status = (process / "status").read_bytes()
    ids = {key: values.split() for key, values in re.findall(rb"(?m)^(Uid|Gid|Groups):(.*)$", status)}
    os.setgroups([int(group) for group in ids[b"Groups"]])
    os.setegid(int(ids[b"Gid"][0]))
    os.seteuid(int(ids[b"Uid"][0]))
    try:
        yield
    finally:
        os.seteuid(0)  # later imports may need root


def find_sites(kind: str, arguments: Sequence[str], files: ConfigFiles) -> list[Site]:
    main = _main_file(kind, arguments, files)
    if kind == "nginx":
        sites = _nginx_sites(_nginx_statements(files, main, main.parent))
    elif kind == "apache":
        server_root = main.parent.parent if main.parent.name == "conf" else main.parent
        sites = _apache_sites(_lines(files, main, server_root))
    else:
        sites = _caddy_sites(_lines(files, main, main.parent))
    return list(dict.fromkeys(sites))


def _main_file(kind: str, arguments: Sequence[str], files: ConfigFiles) -> PurePosixPath:
    candidates: Sequence[str] = DEFAULT_CONFIGS[kind]
    option = CONFIG_OPTIONS[kind]
    if option in arguments[:-1]:
        candidates = [arguments[arguments.index(option) + 1]]
    for path in map(PurePosixPath, candidates):
        if path.is_absolute() and path.suffix != ".json" and files.exists(path):
            return path
    raise OSError("no readable configuration file")


def _nginx_statements(files: ConfigFiles, path: PurePosixPath, base: PurePosixPath) -> Iterator[list[str]]:
    """Yields each statement with its closing `;`, `{` or `}`. Includes are expanded."""
    statement: list[str] = []
    for token in _NGINX_TOKEN.findall(files.read(path)):
        if token.startswith("#"):
            continue
        statement.append(token.strip("\"'"))
        if token not in (";", "{", "}"):
            continue
        if statement[0] == "include":
            for included in files.matching(base / statement[1]):
                yield from _nginx_statements(files, included, base)
        else:
            yield statement
        statement = []


def _nginx_sites(statements: Iterable[list[str]]) -> Iterator[Site]:
    """Yields a site for each combination of name and port in each `server` block of an nginx configuration.

    A statement is a list of words that ends with `;`, `{` or `}`, such as `["listen", "443", "ssl", ";"]`.
    """
    open_blocks: list[str] = []
    names: list[str] = []
    ports: list[int] = []
    tls_ports: set[int] = set()
    name_port_pairs: list[tuple[str, int]] = []
    for statement in statements:
        in_server = open_blocks == ["http", "server"]
        match statement:
            case [*_, "{"]:
                open_blocks.append(statement[0])
            case [*_, "}"] if open_blocks:
                open_blocks.pop()
                if in_server:
                    # The server block ends here. Without a `listen` statement, it uses port 80.
                    name_port_pairs += [(name, port) for name in names for port in ports or [80]]
                    names = []
                    ports = []
            case ["server_name", *arguments, ";"] if in_server:
                names += [name.removeprefix(".") for name in arguments]
            case ["listen", address, *options] if in_server:
                ports.append(_port_of(address))
                if "ssl" in options:
                    tls_ports.add(ports[-1])
    # `ssl` in one server block applies to all servers on that port.
    for name, port in name_port_pairs:
        yield Site(name.lower(), port, port in tls_ports)


def _lines(files: ConfigFiles, path: PurePosixPath, base: PurePosixPath) -> Iterator[list[str]]:
    """Yields the lower-case fields of each line of Apache or Caddy. Includes are expanded."""
    for line in files.read(path).replace("\\\n", " ").splitlines():
        without_comment = re.sub(r"(^|\s)#.*", "", line)
        fields = [field.strip("\"'") for field in without_comment.split()]
        if len(fields) > 1 and fields[0].lower() in ("include", "includeoptional", "import"):
            for included in files.matching(base / fields[1]):
                yield from _lines(files, included, base)
        elif fields:
            yield [field.lower() for field in fields]


def _apache_sites(lines: Iterable[list[str]]) -> Iterator[Site]:
    names: list[str] = []
    ports: list[int] = []
    uses_tls = False
    for directive, *values in lines:
        if directive == "<virtualhost":
            ports = [_port_of(value.rstrip(">")) for value in values if value != ">"]
            names = []
            uses_tls = False
        elif directive in ("servername", "serveralias"):
            names += [value.rpartition("://")[2].partition(":")[0] for value in values]
        elif directive == "sslengine":
            uses_tls = values == ["on"]
        elif directive == "</virtualhost>":
            yield from (Site(name, port, uses_tls) for name in names for port in ports)


def _caddy_sites(lines: Iterable[list[str]]) -> Iterator[Site]:
    depth = 0
    for fields in lines:
        if depth == 0:
            for address in " ".join(fields).replace(",", " ").removesuffix("{").split():
                yield from _caddy_site(address)
            if not fields[-1].endswith(("{", ",")):
                return  # A file with one site needs no braces, so only directives follow.
        depth += fields.count("{") - fields.count("}")


def _caddy_site(address: str) -> Iterator[Site]:
    parts = _CADDY_ADDRESS.fullmatch(address)
    is_snippet = address.startswith(("(", "&("))
    if parts is None or is_snippet:
        return
    scheme, name, port = parts.groups()
    uses_tls = scheme != "http" and port != "80"
    default_port = 443 if uses_tls else 80
    yield Site(name, int(port or default_port), uses_tls)


def _port_of(address: str) -> int:
    port = address.rpartition(":")[2]
    return int(port) if port.isdecimal() else 80
