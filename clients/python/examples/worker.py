"""Processes each row of a PostgreSQL table once, on the node that owns the row's slot.

Run `python worker.py PORT` beside `annulus agent --hooks /annulus`, with DATABASE_URL
set. It needs the `fences` table of the guide to exclusive rings, and these:

    CREATE TABLE jobs (id bigserial PRIMARY KEY, slot integer NOT NULL, input text);
    CREATE INDEX ON jobs (slot, id);
    CREATE TABLE results (job bigint, output text, term numeric);
"""

import asyncio
import os
import sys

import asyncpg
from annulus.exclusive import Ownership, Slots

FENCE = """
INSERT INTO fences VALUES ($1, $2, $3)
ON CONFLICT (slot) DO UPDATE SET generation = excluded.generation, term = excluded.term
WHERE (fences.generation, fences.term) <= (excluded.generation, excluded.term)
RETURNING slot;
"""
NEXT = "SELECT id, input FROM jobs WHERE slot = $1 ORDER BY id LIMIT 1"


async def process(text: str) -> str:
    await asyncio.sleep(0.05)
    return text.upper()


async def main(port: int) -> None:
    pool = await asyncpg.create_pool(os.environ["DATABASE_URL"], min_size=1)

    async def consume(owned: Ownership) -> None:
        token = owned.slot, owned.generation, owned.term
        # From here on, an earlier owner that has stalled can commit nothing.
        await pool.execute(FENCE, *token)
        while True:
            if (job := await pool.fetchrow(NEXT, owned.slot)) is None:
                await asyncio.sleep(0.5)
                continue
            result = job["id"], await process(job["input"]), owned.term
            async with pool.acquire() as database, database.transaction():
                if await database.fetchval(FENCE, *token) is None:
                    return
                # An earlier commit of this process may have outlived its cancellation.
                done = "DELETE FROM jobs WHERE id = $1 RETURNING id"
                if await database.fetchval(done, job["id"]):
                    insert = "INSERT INTO results VALUES ($1, $2, $3)"
                    await database.execute(insert, *result)

    await Slots(run=consume).serve(port)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
