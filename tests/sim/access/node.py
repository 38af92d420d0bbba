"""Runs a real node in this process, without the components that watch or change its machine."""

from functools import partial

import msgspec

from agent.context.host_settings import HostSettings
from agent.context.node_context import NodeContext
from agent.context.node_folder import NodeFolder
from agent.context.node_topics import NodeTopics
from agent.mesh.admission.keyring import KeyFile
from agent.mesh.admission.own_admission import adopt_joined_key
from agent.node import launch, upkeep
from agent.node.component_failures import ComponentFailures
from agent.node.component_stack import ComponentStack
from agent.node.components import make_components
from agent.node.member_events import MemberEvents
from agent.node.node import say_goodbye
from agent.node.resources import NodeResources, RunFiles, StartTimes
from agent.node.subscriptions import subscribe
from agent.operations.handlers.order_pickup import OrderPickup
from agent.protocol.settings import config
from agent.system.home import Home
from agent.system.runtime.event_log import EventLog, LineWriter, wall_ms
from agent.system.runtime.shutdown import Shutdown, ShutdownRequest
from agent.system.runtime.tasks import Tasks
from discovery.member import Addr
from tests.sim.access.network import Network, Port


class RunningNode:
    """The components of one node, as `make_components` connects them. `start` follows `agent.node.launch`."""

    def __init__(self, network: Network, home: Home, addr: Addr, **flags: object) -> None:
        self.addr = addr
        settings = config.load({"bind": addr[0], "no_mdns": True, **flags}, home.config, {})
        self._settings = msgspec.structs.replace(settings, ignore_hardware=("*",))
        self._home = home
        self._network = network
        self._stack = ComponentStack()

    async def start(self) -> None:
        adopt_joined_key(self._settings, self._home)
        resources = self._open_base()
        components = self.components = make_components(resources, self._stack)
        context, gossip, network, workload, api = (
            resources.context,
            components.gossip,
            components.network,
            components.workload,
            components.api,
        )
        member_events = MemberEvents(
            context,
            gossip.pool,
            resources.shutdown,
            network.connections,
            network.seeds.peer_cache,
            api.rows,
            api.code,
            gossip.names.name_of,
        )
        orders = OrderPickup(
            context,
            gossip.swim,
            workload.engine,
            chains=workload.chains,
            assignments=workload.assignments,
            handlers=workload.ops.applier,
        )
        await network.catch_up.run_if_due()
        subscribe(components, member_events, orders)
        launch._listen(components, self._stack)
        resources.udp.listener = api.listener
        self._stack.add(orders)
        await launch._begin_work(components, self._stack)
        self._stack.add(resources.tasks)
        gossip.pool.start()
        network.federation.start()
        network.seeds.start()
        for work in (
            partial(upkeep._greet_new_nodes, components),
            partial(upkeep._repeat, network.seeds.save_members, upkeep.SAVE_MEMBERS_S),
            network.name_conflicts.run,
            network.keys.run,
            workload.access.copied_lines.run,
            workload.chains.replicas.run,
            workload.chains.follow_admin_chain,
            workload.secrets.run,
        ):
            resources.tasks.keep_running(work)

    async def stop(self) -> None:
        self.components.resources.shutdown.request_stop("signal", "SIGTERM")
        await say_goodbye(self.components, ShutdownRequest("signal", "SIGTERM", None))
        await self._stack.aclose()

    def _open_base(self) -> NodeResources:
        settings = self._settings
        home = self._home
        key_file = KeyFile(home.mesh_key_file(settings.mesh), settings.mesh)
        folder = NodeFolder(settings, home)
        self._stack.add(folder._lock)  # a real agent holds the lock until its process ends
        self._stack.add(folder.journal)
        events = EventLog(folder.name, folder.identity.id, settings.mesh)
        life = Shutdown()
        port = Port(self._network, self.addr, folder.identity)
        context = NodeContext(
            settings=settings,
            host_settings=HostSettings(settings),
            home=home,
            folder=folder,
            events=events,
            build="simulated",
            start_ms=folder.journal.next_start_ms(wall_ms()),
            local_addr=self.addr,
            topics=NodeTopics(),
            system_name="Debian",
            spare_folder=None,
            awaited_name=None,
            bind_scope=None,
        )
        return NodeResources(
            context,
            life,
            Tasks("agent"),
            ComponentFailures(events, lambda: life.stopping),
            StartTimes(),
            key_file,
            key_file.read(wall_ms()),
            udp=port,
            tcp=port,
            log=LineWriter(),
            run_files=RunFiles(settings, home, life),
        )
