"""What a client in Python finds at a group, also while the group's leader dies.

    client.py GROUP HOST:PORT,HOST:PORT,...

It says when a node may be killed, and works on until a line on standard input tells that one was. Its keys must be
of no other use.
"""

import asyncio
import sys

import aetcd

READY = "a node may go now"
# Acknowledged writes before a node goes, and after that.
WRITES = 100
# Seconds, long beyond anything that works.
PATIENCE = 60


def connect(group, nodes):
    """The client takes one address, and hands it to gRPC, which has a form for several. A host name names the group."""
    *others, last = nodes.split(",")
    host, port = last.rsplit(":", 1)
    options = {
        "grpc.default_authority": f"{group}.localhost:{port}",
        "grpc.lb_policy_name": "round_robin",
        "grpc.max_reconnect_backoff_ms": 1000,
    }
    return aetcd.Client("ipv4:" + ",".join([*others, host]), int(port), timeout=10, options=options)


async def keys(client):
    first = await client.put(b"python/a", b"1")
    second = await client.put(b"python/a", b"2", prev_kv=True)
    assert second.prev_kv.value == b"1", second
    assert second.header.revision == first.header.revision + 1, (first, second)
    await client.put(b"python/b", b"3")
    found = await client.get_prefix(b"python/", sort_order="descend")
    assert [(kv.key, kv.value) for kv in found] == [(b"python/b", b"3"), (b"python/a", b"2")], list(found)
    assert (await client.get(b"python/a")).version == 2
    assert (await client.delete_prefix(b"python/")).deleted == 2
    assert await client.get(b"python/a") is None


async def transactions(client):
    await client.put(b"python/balance", b"1")
    assert await client.replace(b"python/balance", b"1", b"2")
    assert not await client.replace(b"python/balance", b"1", b"3")
    is_there, answers = await client.transaction(
        compare=[client.transactions.version(b"python/balance") == 2],
        success=[client.transactions.get(b"python/balance"), client.transactions.delete(b"python/balance")],
        failure=[],
    )
    assert is_there and answers[0][0][0] == b"2", answers
    assert await client.get(b"python/balance") is None


async def leases(client):
    lease = await client.lease(2)
    await client.put(b"python/mortal", b"", lease=lease)
    for _ in range(4):
        await asyncio.sleep(1)
        await lease.refresh()
    assert await client.get(b"python/mortal"), "it ended although it was renewed"
    assert (await lease.keys()) == [b"python/mortal"]
    await client.watch_once(b"python/mortal", timeout=PATIENCE, kind=aetcd.EventKind.DELETE)
    assert await client.get(b"python/mortal") is None


class Lasting:
    """Writes, a watch and a lock, while a node dies."""

    def __init__(self, client):
        self.client = client
        self.is_over = False
        self.acknowledged = {}
        self.heard = []
        self.breaks = 0

    async def write(self):
        """Writes numbers. One whose answer is missing may be there, and is not written again."""
        number = 0
        while not self.is_over:
            number += 1
            try:
                put = await self.client.put(b"python/number", b"%d" % number)
                self.acknowledged[put.header.revision] = number
            except aetcd.ClientError:
                await asyncio.sleep(0.05)

    async def watch(self, revision):
        """Hears of all changes from a revision on, also when the stream breaks."""
        while True:
            try:
                async for event in await self.client.watch(b"python/number", start_revision=revision):
                    if event.kv.value == b"end":
                        return
                    self.heard.append((event.kv.mod_revision, int(event.kv.value)))
                    revision = event.kv.mod_revision + 1
            except (aetcd.ClientError, aetcd.rpc.AioRpcError):
                self.breaks += 1
                await asyncio.sleep(0.05)

    async def progress(self):
        goal = len(self.acknowledged) + WRITES
        while len(self.acknowledged) < goal:
            await asyncio.sleep(0.01)

    async def play(self):
        begin = await self.client.put(b"python/begin", b"")
        watching = asyncio.create_task(self.watch(begin.header.revision))
        writing = asyncio.create_task(self.write())
        lock = self.client.lock(b"python/lock", ttl=PATIENCE)
        assert await lock.acquire()
        await self.progress()

        print(READY, flush=True)
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
        await self.progress()
        assert not await until_answered(lambda: self.client.lock(b"python/lock", ttl=PATIENCE).acquire(timeout=0))
        assert await until_answered(lock.is_acquired), "a lock is lost with a node"
        assert await until_answered(lock.release)

        self.is_over = True
        await writing
        await until_answered(lambda: self.client.put(b"python/number", b"end"))
        await watching
        assert self.heard == sorted(set(self.heard)), "changes are told twice, or out of order"
        lost = self.acknowledged.items() - set(self.heard)
        assert not lost, f"acknowledged, and never told of: {lost}"
        return f"{len(self.acknowledged)} writes acknowledged, all heard of; the watch broke {self.breaks} times"


async def lasting(client):
    return await Lasting(client).play()


async def until_answered(ask):
    """Asks again while there is no answer. What is asked may be done twice."""
    while True:
        try:
            return await ask()
        except aetcd.ClientError:
            await asyncio.sleep(0.05)


async def main(group, nodes):
    async with connect(group, nodes) as client:
        await client.delete_prefix(b"python/")
        for part in (keys, transactions, leases, lasting):
            told = await asyncio.wait_for(part(client), 3 * PATIENCE)
            print(f"{part.__name__}: {told or 'as with an etcd'}")


asyncio.run(main(*sys.argv[1:]))
