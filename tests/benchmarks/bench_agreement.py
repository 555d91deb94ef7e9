"""Measures gossip convergence in simulated clusters. Time is virtual, so results do not depend on the machine.

    python tests/benchmarks/bench_agreement.py [--large] [hops] [spread] [loss] [idle] [partition]

Clusters have 100 nodes. `--large` adds runs with 1,000 nodes, which take about 15 minutes on one core.
"""

import sys
from collections.abc import Iterator
from dataclasses import replace
from hashlib import sha256
from math import ceil, log2
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from protocol.effects import Inline
from protocol.events import Put
from protocol.messages import Message, RowsMessage
from protocol.swim.rings import Rings
from protocol.values import RecordKey
from simulations.checks.oracle import Request
from simulations.engine.links import Cut
from simulations.fakes.node import SimNode
from simulations.workloads.fleets import ROUTING, Shape, generate_fleet
from simulations.workloads.options import Options
from simulations.world import World, gc_disabled

SEEDS = 20
PARTITIONS = ((100, 120, 500), (1_000, 120, 500), (100, 3_600, 10_000))  # nodes, seconds, new records per side
BURST = 25  # records that a node adds at once; gossiping them singly to 1,000 nodes would take an hour
HOP_MS = 20  # latency of every message in runs with uniform latency
FRAME_BYTES = 22 + 52 + 4  # a TLS record, IPv4 and TCP with time stamps, a WebSocket header
TCP_ACK_BYTES = 52
PING_BYTES = 2 * (FRAME_BYTES + TCP_ACK_BYTES) // 10  # per session and second


def percentile(values: list[float], share: float) -> float:
    return sorted(values)[ceil(share * len(values)) - 1]


def settled(count: int, seed: int, **options: object) -> World:
    """Return a converged cluster after five seconds, with the sync and gossip intervals of real persistent hosts."""
    fleet = generate_fleet(Random(seed), count, Shape(domains=4))
    often = {"auto_sync_interval_seconds": 60.0}
    fleet = replace(
        fleet,
        routing=replace(ROUTING, gossip_interval_seconds=30.0, **often),
        hosts={name: replace(host, overrides={**host.overrides, **often}) for name, host in fleet.hosts.items()},
    )
    world = World(Options(nodes=count, operations=0, settled=True, **options), fleet, seed)  # type: ignore[arg-type]
    world.start()
    world.schedule.run_until(5_000)
    return world


def put(world: World, node: SimNode, number: int) -> None:
    digest = sha256(number.to_bytes(4, "big")).digest()  # uniform like real digests, which define the batches
    name = f"checkpoint/bench/{number}"
    request = world.oracle.ask(Request(node.name, "put", name, digest, 0, world.schedule.now_ms + 600_000))
    node.handle(Put(request, name, digest, digest, 1_000, 0o644, Inline(digest)))


def living(world: World) -> list[SimNode]:
    return world.verdict.living()


def known(world: World, name: str) -> int:
    """Count the live nodes that have a record of this name on disk."""
    return sum(bool(node.disk.catalog.tables.names.get(name)) for node in living(world))


# --- spreading one record to every node ---


def flood(rings: Rings, origin: str) -> tuple[int, int]:
    """Return the hops to the last node and the messages sent, if each node forwards once to its ring neighbours."""
    reached, front, hops, copies = {origin: ""}, [origin], 0, 0
    while front:
        found: list[str] = []
        for node in front:
            for neighbour in rings.neighbours(node, lambda other: True):
                if neighbour != reached[node]:
                    copies += 1
                    if neighbour not in reached:
                        reached[neighbour] = node
                        found.append(neighbour)
        front, hops = found, hops + bool(found)
    assert len(reached) == len(rings)
    return hops, copies


def hops(large: bool) -> None:
    for count in (100, 1_000, 10_000):
        found = []
        for seed in range(SEEDS):
            random = Random(seed)
            names = [f"{seed}-{number}" for number in range(count)]
            rings = Rings.build([(name, f"domain-{random.randrange(6)}") for name in names])
            found.append(flood(rings, random.choice(names)))
        last = percentile([hop for hop, _ in found], 0.95)
        copies = max(sent for _, sent in found) / count
        print(
            f"hops: n={count}, {SEEDS} seeds: p95 {last:.0f} to the last node (bound {1.5 * log2(count):.1f})", end=""
        )
        print(f", at most {copies:.2f} copies per node", flush=True)


def spread(large: bool) -> None:
    """Measure the same in full simulations, which include commit latency and holdings."""
    for count in (100, 1_000) if large else (100,):
        world = settled(count, 1, equal_latency_ms=HOP_MS)
        told: dict[RecordKey, int] = {}
        send = world.env.network.send

        def counting(
            node: str, peer: str, message: Message, told: dict[RecordKey, int] = told, send: object = send
        ) -> bytes:
            if isinstance(message, RowsMessage):
                for record in message.rows.records:
                    told[record.key] = told.get(record.key, 0) + 1
            return send(node, peer, message)  # type: ignore[operator,no-any-return]

        world.env.network.send = counting  # type: ignore[method-assign]
        random, last = Random(count), []
        for number in range(1, SEEDS + 1):
            put(world, random.choice([n for n in living(world) if not n.env.fleet.host(n.name).excluded]), number)
            begun = world.schedule.now_ms
            while known(world, f"checkpoint/bench/{number}") < count:
                world.schedule.run_until(world.schedule.now_ms + 10)
            last.append(float(world.schedule.now_ms - begun))
            world.schedule.run_until(world.schedule.now_ms + 1_000)
        depth = [max(hop for (_, key), hop in _depths(world).items() if key == record) for record in told]
        copies = sum(told.values()) / len(told) / count
        print(
            f"spread: n={count}, {SEEDS} records: p95 {percentile([float(d) for d in depth], 0.95):.0f} hops and "
            f"{percentile(last, 0.95) / 1000:.2f} s to the last node at {HOP_MS} ms a hop and commits of 1-8 ms, "
            f"{copies:.2f} copies of a record sent per node",
            flush=True,
        )


def _depths(world: World) -> dict[tuple[str, RecordKey], int]:
    return {(node, key): hop for key, hops in world.oracle.hops_to.items() for node, hop in hops.items()}


def loss(large: bool) -> None:
    """Measure spreading when 5% of messages need retransmission and 5% of nodes have died undetected."""
    took = []
    for seed in range(1, SEEDS + 1):
        world = settled(100, seed, packet_loss=0.05)
        random = Random(seed)
        origin, *dead = random.sample([n for n in living(world) if not world.fleet.host(n.name).excluded], 6)
        world.env.network.fault_state.packet_loss = 0.05
        for node in dead:
            node.crash(power=True)
        put(world, origin, seed)
        begun = world.schedule.now_ms
        while known(world, f"checkpoint/bench/{seed}") < 95:
            world.schedule.run_until(world.schedule.now_ms + 50)
        took.append((world.schedule.now_ms - begun) / 1000)
    print(
        f"loss: n=100, 5% lost, 5% dead and undetected, {SEEDS} seeds: known to every living node after "
        f"{percentile(took, 0.5):.2f} s (median), {percentile(took, 0.99):.2f} s (p99)",
        flush=True,
    )


# --- idle and partitioned clusters ---


def idle(large: bool) -> None:
    for count in (10, 100, 1_000) if large else (10, 100):
        world = settled(count, 1)
        network = world.env.network
        messages, size, seconds = network.messages, network.bytes, 90
        world.schedule.run_until(world.schedule.now_ms + seconds * 1000)
        sent = (network.messages - messages) / count / seconds
        body = (network.bytes - size) / count / seconds
        sessions = sum(len(node.core.members.sessions) for node in world.nodes.values()) / count
        pings = sessions * PING_BYTES
        both = 2 * (body + sent * (FRAME_BYTES + TCP_ACK_BYTES)) + 2 * pings
        print(
            f"idle: n={count}: {sent:.2f} messages per second and node, {sessions:.1f} sessions, "
            f"{both / 1000:.2f} KB/s in and out, TLS, TCP and pings counted",
            flush=True,
        )


def partition(large: bool) -> None:
    for case in PARTITIONS if large else PARTITIONS[:1]:
        parted(*case)


def parted(count: int, seconds: int, records: int) -> None:
    """Split the cluster in half, add records on both sides, and measure the time to converge after healing."""
    with gc_disabled():
        world = settled(count, 1)
        names = sorted(world.nodes)
        halves = [dict.fromkeys(names[side::2]) for side in (0, 1)]
        cut = Cut(*halves)
        world.env.network.cut(cut)
        begun = world.schedule.now_ms
        makers = [[n for n in half if not world.fleet.host(n).excluded] for half in halves]
        for number in range(2 * records):
            burst, side = divmod(number // BURST, 2)
            node = world.nodes[makers[side][burst % len(makers[side])]]
            at_ms = burst * (seconds - 10) * 1000 * BURST // records
            world.schedule.after(at_ms, put, world, node, number + 1)
        world.schedule.run_until(begun + seconds * 1000)
        world.env.network.mend(cut)
        healed = world.schedule.now_ms
        last = f"checkpoint/bench/{2 * records}"
        while len({node.disk.catalog.sketch().fold() for node in living(world)}) > 1 or known(world, last) < count:
            world.schedule.run_until(world.schedule.now_ms + 500)
            assert world.schedule.now_ms - healed < 300_000, "the nodes did not converge"
        print(
            f"partition: n={count}, {seconds} s, {records} records per side: "
            f"all agree {(world.schedule.now_ms - healed) / 1000:.1f} s after healing",
            flush=True,
        )


FIGURES = {"hops": hops, "spread": spread, "loss": loss, "idle": idle, "partition": partition}


def main(chosen: Iterator[str] | tuple[str, ...] = tuple(FIGURES), large: bool = False) -> None:
    for name in chosen:
        with gc_disabled():
            FIGURES[name](large)


if __name__ == "__main__":
    words = sys.argv[1:]
    main(tuple(word for word in words if word != "--large") or tuple(FIGURES), "--large" in words)
