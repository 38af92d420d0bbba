"""A model of Docker with Compose, and of Podman with Quadlets, that can lose power before each of its changes."""

import contextlib
import copy
import hashlib
import json
import math
import tarfile
import time
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace as Fake

import msgspec

from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.docker_api import DockerApi
from agent.images import check
from agent.images.registry import RegistryError
from agent.images.update import (
    compose_command,
    crash_loops,
    engines,
    inventory,
    main,
    own_layer,
    planner,
    records,
)
from agent.images.update.plan import PLAN_FILE, REQUEST_FILE, UpdateError, UpdatePlan, UpdateRequest
from agent.system.files.small_files import write_file
from discovery.errors import Refused

COMPOSE = "com.docker.compose."
VERSION = "org.opencontainers.image.version"


class PowerCut(BaseException):
    pass


def sha(*parts):
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def tag_of(name):
    return f"registry.test/{name}:latest"


class Registry:
    def __init__(self):
        self.tags = {}
        self.images = {}

    def release(self, name, version, *, arm=1, volumes=("/data",), labels=None, variables=()):
        digest = f"sha256:{sha(name, version, arm)}"
        config = {
            "Labels": {VERSION: version, **(labels or {})},
            "Volumes": dict.fromkeys(volumes),
            "Env": ["PATH=/bin", *variables],
        }
        self.images[digest] = {"Id": f"sha256:{sha(name, version)}", "Config": config, "RootFS": [version]}
        self.tags[tag_of(name)] = digest

    def resolve(self, containers):
        if containers[0].image not in self.tags:
            raise RegistryError("registry.test doesn't have this tag")
        return self.tags[containers[0].image]


class ModelEngine:
    """One host. Older versions of Compose rename the old container instead of the new one (`renames_old`)."""

    def __init__(self, registry, folder, *, is_podman=False, renames_old=False):
        self.registry = registry
        self.folder = folder
        self.is_podman = is_podman
        self.renames_old = renames_old
        self.images = {}
        self.tags = {}
        self.containers = []
        self.projects = {}
        self.units = {}
        self.unit_states = {}
        """The `SubState` of each unit that has crashed since it was last started."""
        self.needs_reload = "no"
        self.compose_version = "2.26.1"
        self.step_runs = []
        """The version of each run of a step. The version `bad` fails."""
        self.changes = 0
        self.cut_at = math.inf
        folder.mkdir(parents=True, exist_ok=True)

    def change(self):
        self.changes += 1
        if self.changes >= self.cut_at:
            self.cut_at = math.inf
            raise PowerCut

    # --- the user

    def add(self, key, image, **definition):
        """Starts the Compose service `PROJECT/SERVICE` or, on Podman, a Quadlet."""
        tag = tag_of(image)
        if tag not in self.registry.tags:
            self.registry.release(image, "1")
        self.tags[tag] = self._pull(f"x@{self.registry.tags[tag]}")
        if self.is_podman:
            name = key.removesuffix(".service")
            self.units[key] = ["podman", "run", f"--name={name}", *definition.get("options", ()), tag]
            self._restart(key)
        else:
            project, service = key.split("/")
            self.projects.setdefault(project, {})[service] = {"image": tag, **definition}
            self._converge(project, service)
            self._start_service(project, service)

    def add_with_step(self, project, step_image):
        """Starts the service `app`, which waits for the step `migrate`."""
        self.add(f"{project}/migrate", step_image, command="once", container_name=f"{project}-migrate")
        self.add(
            f"{project}/app", "app", depends_on={"migrate": {"condition": "service_completed_successfully"}}
        )

    def named(self, name):
        return next((each for each in self.containers if name in (each["Name"], each["Id"])), None)

    def versions(self):
        """Returns the version of each container by name; None if the container doesn't run."""
        return {
            c["Name"]: c["Config"]["Labels"][VERSION] if c["State"]["Pid"] else None for c in self.containers
        }

    def volumes(self):
        return {mount["Name"] for container in self.containers for mount in container["Mounts"]}

    def stop(self, name):
        self.change()
        self.named(name)["State"] = {"Status": "exited", "Pid": 0}

    def crash(self, name, *, is_back):
        """Lets a container crash. With `is_back`, the engine has just restarted it."""
        if self.is_podman:
            self._crash_quadlet(name, is_back)
            return
        container = self.named(name)
        container["RestartCount"] = container.get("RestartCount", 0) + 1
        started = datetime.fromtimestamp(time.time() + container["RestartCount"] / 1000, UTC).isoformat()
        running = {"Status": "running", "Pid": 7, "StartedAt": started}
        container["State"] = running if is_back else {"Status": "restarting", "Pid": 0}

    def _crash_quadlet(self, name, is_back):
        unit = f"{name}.service"
        self._restart(unit)
        self.named(name)["State"]["StartedAt"] = datetime.fromtimestamp(time.time(), UTC).isoformat()
        self.unit_states[unit] = "running" if is_back else "auto-restart"
        if not is_back:
            self.containers.remove(self.named(name))

    def request(self, *patterns, **options):
        return UpdateRequest(folder=str(self.folder / "images"), patterns=list(patterns or "*"), **options)

    def update(self, *patterns, steps=("prepare", "switch", "confirm"), **options):
        (self.folder / REQUEST_FILE).write_bytes(msgspec.json.encode(self.request(*patterns, **options)))
        for self.step in steps:
            if main.run_step(self.step, self.folder):
                break
        return msgspec.json.decode((self.folder / PLAN_FILE).read_bytes(), type=UpdatePlan)

    # --- the API and the programs

    def inspect_all(self):
        api = DockerApi(Path("/model.sock"))
        api._libpod_version = "5" if self.is_podman else None
        return {api: [Container(api, each["Id"], each["Name"], dict(each)) for each in self.containers]}

    def get(self, path):
        if "/containers/" in path and self.named(path.split("/")[-2]) is None:
            raise Refused("unknown", "no such container")
        if path.startswith("/containers/"):
            files = self.named(path.split("/")[2])["Files"]
            changes = [{"Path": name, "Kind": 1} for name in files]
            return changes if path.endswith("/changes") else {"SizeRw": sum(map(len, files.values()))}
        name = path.removeprefix("/images/").removesuffix("/json")
        for image_id, image in self.images.items():
            if self.tags.get(name, name) == image_id or name in image["RepoDigests"]:
                return {**image, "RepoTags": [tag for tag, target in self.tags.items() if target == image_id]}
        return {}

    def archive(self, container_id, path):
        data = self.named(container_id)["Files"][path]
        entry = tarfile.TarInfo(path)
        entry.size = len(data)
        return entry.tobuf() + data

    def run(self, argv):
        match [word for word in argv[1:] if word != "--user"]:
            case ["compose", "-p", project, *_, "config", "--format", "json"]:
                return json.dumps({"name": project, "services": self.projects[project]}).encode()
            case ["compose", "version", _]:
                return self.compose_version.encode()
            case ["compose", "-p", project, *rest] if "--dry-run" in rest:
                return "".join(self._dry_run(project, _services_in(rest))).encode()
            case ["show", _, "--", unit]:
                return b"LoadState=loaded" if unit in self.units else b"LoadState=not-found"
            case ["show", _, "*.service"]:
                return "\n".join(
                    f"Id={unit}\nSourcePath=/x.container\nSubState={state}\nNRestarts=1\n"
                    f"ExecStart={' '.join(self.units[unit])}\n"
                    for unit, state in self.unit_states.items()
                ).encode()
            case ["cat", "--", unit]:
                return f"[X-Container]\nImage={self.units[unit][-1]}\n".encode()
            case ["show", _, unit]:
                command = f"ExecStart={{ argv[]={' '.join(self.units[unit])} ; ignore_errors=no }}"
                return f"SourcePath=/x.container\nNeedDaemonReload={self.needs_reload}\n{command}\n".encode()
            case words:
                self.change()
                self._apply(words)
        return b""

    def _apply(self, words):
        match words:
            case ["compose", "-p", project, *rest]:
                for service in self.projects[project]:
                    if service in _services_in(rest):
                        (self._converge if "--no-start" in rest else self._start_service)(project, service)
            case ["pull", name]:
                self._pull(name)
            case ["tag", image_id, tag]:
                self.tags[tag] = self.images[image_id]["Id"]
            case ["rm", name]:
                assert not self.named(name)["State"]["Pid"]
                self.containers.remove(self.named(name))
            case ["rename", old, new]:
                self._rename(self.named(old), new)
            case ["rmi", name]:
                if any(each["Image"] == name for each in self.containers):
                    raise UpdateError("in use")
                del (self.tags if name in self.tags else self.images)[name]
            case ["restart", unit]:
                self._restart(unit)
            case _:
                assert words[0] == "reset-failed", words

    def _pull(self, name):
        released = self.registry.images[name.partition("@")[2]]
        self.images.setdefault(released["Id"], {**released, "RepoDigests": []})["RepoDigests"].append(name)
        return released["Id"]

    def _create(self, name, tag, labels, volume, mode="default", definition=None):
        self.change()
        assert self.named(name) is None
        image = self.images[self.tags[tag]]
        container = {
            "Id": sha(self.changes),
            "Name": name,
            "Image": image["Id"],
            "Config": {**image["Config"], "Image": tag, "Labels": image["Config"]["Labels"] | labels},
            "HostConfig": {"NetworkMode": mode},
            "Mounts": [{"Type": "volume", "Name": volume, "Destination": "/data"}],
            "State": {"Status": "created", "Pid": 0},
            "Files": {},
            "Definition": copy.deepcopy(definition),
        }
        self.containers.append(container)
        return container

    def _start(self, container):
        self.change()
        container["State"] = {"Status": "running", "Pid": 7}

    def _rename(self, container, name):
        self.change()
        assert self.named(name) is None
        container["Name"] = name

    def _remove(self, container):
        self.stop(container["Id"])
        self.change()
        self.containers.remove(container)

    def _restart(self, unit):
        name = unit.removesuffix(".service")
        self.unit_states.pop(unit, None)
        if self.named(name):
            self._remove(self.named(name))
        container = self._create(name, self.units[unit][-1], {"PODMAN_SYSTEMD_UNIT": unit}, "named")
        container["Config"]["CreateCommand"] = list(self.units[unit])
        self._start(container)

    def _dry_run(self, project, services):
        for service in services:
            container = self.named(f"{project}-{service}")
            verb = "Running" if container and container["State"]["Pid"] else "Created"
            if container is None or self._is_outdated(project, service):
                verb = "Recreate" if container else "Creating"
            elif container["State"]["Status"] == "restarting":
                continue
            yield f" DRY-RUN MODE -  Container {project}-{service}  {verb}\n"

    def _network_mode(self, project, service):
        owner = self.named(
            self.projects[project][service].get("network_mode", "").replace("service:", f"{project}-")
        )
        return f"container:{owner['Id']}" if owner else "default"

    def _is_outdated(self, project, service):
        definition = self.projects[project][service]
        old = self.named(f"{project}-{service}")
        wanted = (self.tags.get(definition["image"]), self._network_mode(project, service), definition)
        return (old["Image"], old["HostConfig"]["NetworkMode"], old["Definition"]) != wanted

    def _start_service(self, project, service):
        container = self.named(f"{project}-{service}")
        self._start(container)
        if self.projects[project][service].get("command") == "once":
            version = container["Config"]["Labels"][VERSION]
            self.step_runs.append(version)
            container["State"] = {
                "Status": "exited",
                "Pid": 0,
                "ExitCode": int(version == "bad"),
                "FinishedAt": "1",
            }
            if version == "bad":
                raise UpdateError(f"service {service} didn't complete successfully")

    def _converge(self, project, service):
        definition = self.projects[project][service]
        tag = definition["image"]
        name = f"{project}-{service}"
        own = {
            "project": project,
            "service": service,
            "project.working_dir": "/srv",
            "project.config_files": "c.yaml",
        }
        labels = {COMPOSE + key: value for key, value in own.items()} | definition.get("labels", {})
        mode = self._network_mode(project, service)
        old = self.named(name)
        if old is None:
            self._create(name, tag, labels, sha("volume", self.changes), mode, definition)
        elif self._is_outdated(project, service):
            temporary = f"{old['Id'][:12]}_{name}"
            if self.renames_old:
                self.stop(name)
                self._rename(old, temporary)
            new = self._create(
                name if self.renames_old else temporary,
                tag,
                labels,
                old["Mounts"][0]["Name"],
                mode,
                definition,
            )
            self._remove(old)
            if not self.renames_old:
                self._rename(new, name)


def _services_in(words):
    return words[words.index("--pull") + 2 :]


def _complete(coroutine):
    """Runs a coroutine that never waits, also inside a running event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the model never waits")


def install(monkeypatch, current):
    """Makes the update's code use the ModelEngine that `current()` returns."""

    async def get(self, path):
        return current().get(path)

    async def send(self, method, path, query=None):
        return current().get(path)

    async def read_start(self, url, size, path):
        return current().archive(url.split("/")[2], path)[:size]

    def write(path, data, *, durable):
        assert durable
        current().change()
        write_file(path, data, durable=False)

    patch = monkeypatch.setattr
    for method in (get, send, read_start):
        patch(DockerApi, method.__name__, method)
    patch(inventory, "list_containers", lambda: current().inspect_all())
    patch(main, "wait_for_orphans", lambda: None)
    patch(planner, "unseen_engines", list)
    patch(check, "resolve_digest", lambda containers, **_: current().registry.resolve(containers))
    patch(compose_command, "compose_user", lambda files, socket: 0)
    patch("os.fsync", lambda descriptor: None)
    for module in (crash_loops, engines, inventory, own_layer):
        patch(module, "asyncio", Fake(run=_complete, timeout=contextlib.nullcontext))
    patch(engines, "run_tool", lambda argv, *_, **__: current().run(argv))
    for module in (records, main):
        patch(module, "write_file", write)
