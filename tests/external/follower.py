"""For each key on standard input, routes a read to the SQLite example and prints the result.

It prints the generation, epoch, number of rejected snapshots, node and value. A key that
starts with `?` is only routed. The followers in other languages do the same.
"""

import sys

import annulus
from caller import Shards

with annulus.Client(sys.argv[1], "shards") as client:
    client.wait_for(1)
    for key in map(str.strip, sys.stdin):
        value = "-" if key[0] == "?" else Shards(client, 60).get(key)
        found, refused = client.lookup(key), client.status().refused
        rejected = len(refused.keys() - {"not_newer"})
        print(found.generation, found.epoch, rejected, found.owner.node_id, value)
        sys.stdout.flush()
