import json
import os
import re
import signal
import subprocess
from typing import Any

from helm_release import ReleaseTest
from kube import Kubelet, get
from sandbox import CommandFailed, until

AWAY_SECONDS = float(os.environ["AWAY_SECONDS"])
NODES = [f"annulus-users-{zone}-{n}" for zone in "abc" for n in (0, 1)]
EXTRA = "annulus-users-c-2"


class DataNodes(ReleaseTest):
    def test_a_ring_serves_through_a_template_change_and_scales(self) -> None:
        self.install_ring()
        self.check_placement()
        self.restart_under_load()
        self.scale_up_and_down()

    def members(self) -> dict[str, Any]:
        nodes = self.ask("node list users")["nodes"]
        return {node["node"]: node for node in nodes if node["member"]}

    def install_ring(self) -> None:
        self.create_server_secret()
        self.create_node_secret("users", *NODES, EXTRA)
        self.issue("operator", "joiner", "--ring=users")
        self.create_secret("users-operator", "joiner")
        ring = {
            "zones": {"a": 2, "b": 2, "c": 2},
            "tlsSecretName": "users-tls",
            "join": True,
            "operatorSecretName": "users-operator",
        }
        notes = self.install(
            tls={"secretName": "annulus-tls"},
            log={"filter": "error"},
            rings={"users": ring},
        )
        self.assertEqual(re.findall(r"annulus-users-\w-\d", notes), NODES)
        self.admin, self.client = self.user("admin"), self.user("client")
        for user in (self.admin, self.client):
            user.env.update(re.findall(r"(ANNULUS_ENDPOINTS)=(\S+)", notes))

        self.kubelet = Kubelet(self.network)

        def cluster_is_up() -> bool:
            self.kubelet.sync()
            pods = self.kubelet.running
            return len(pods) == 9 and all(pods[f"annulus-{n}"].ready for n in range(3))

        until("the servers", cluster_is_up)
        # Only the full run has the default number of slots.
        slot_bits = 14 if AWAY_SECONDS >= 15 else 8
        self.ask(f"ring create users --slot-bits={slot_bits} --soak=0s --grace=0s")
        until("the joins", lambda: len(self.ask("change list users")["changes"]) == 6)
        self.ask("ring bootstrap users")
        until("the ring", lambda: self.admin.annulus("check", "--strict"))
        until("the pods", self.kubelet.sync)

    def check_placement(self) -> None:
        members = self.members()
        self.assertEqual(sorted(members), NODES)
        for name, member in members.items():
            selector = self.kubelet.running[name].spec["nodeSelector"]
            self.assertEqual(selector, {"topology.kubernetes.io/zone": member["zone"]})
        for name, count in {"annulus": 3, "annulus-users": 6}.items():
            budget = get(f"poddisruptionbudget/{name}")["spec"]["selector"]
            service = get(f"service/{name}")["spec"]["selector"]
            self.assertEqual(budget["matchLabels"], service)
            labels = ",".join(map("=".join, service.items()))
            self.assertEqual(len(get(f"pods --selector={labels}")["items"]), count)

    def restart_under_load(self) -> None:
        load = "kv load users --count=1000 --run=1h --rate=200 --output=json"
        self.client.start(*load.split(), stdout=subprocess.PIPE)
        until(
            "the load",
            lambda: all(int(m["load"]["keys"]) for m in self.members().values()),
        )

        def check_handover(node: str) -> None:
            # A node that exits without slots leaves nothing to fail over.
            self.assertEqual(self.members()[node]["owned_ranges"], 0, node)
            with self.assertRaisesRegex(CommandFailed, "disruption budget"):
                self.kubelet.running[NODES[NODES.index(node) - 2]].evict()

        def step() -> None:
            self.kubelet.sync()
            codes = {c["code"] for c in self.ask("ring show users")["conditions"]}
            self.assertFalse(codes & {"failover", "owner_down", "no_write_quorum"})

        self.kubelet.away = {"annulus-users": AWAY_SECONDS}
        self.kubelet.on_exit = check_handover
        self.kubelet.most_unready = 0
        self.install(rings={"users": {"podAnnotations": {"round": "1"}}})
        self.finish_roll(self.start_roll(), step)
        self.kubelet.on_exit = lambda _: None
        self.assertEqual(self.kubelet.stops, NODES)
        self.assertEqual(self.kubelet.most_unready, 1)

        self.client.process.send_signal(signal.SIGINT)
        report = json.loads(self.client.process.communicate(timeout=60)[0])["run"]
        for count in ("refused", "unknown", "lost", "wrong_reads", "unread"):
            self.assertEqual(report[count], "0", report)
        self.assertEqual(self.client.process.returncode, 0)
        self.assertGreater(int(report["puts"]), 0)
        longest_ms = int(report["write_max_us"]) // 1000
        print(
            f"the longest of {report['puts']} writes took {longest_ms} ms", flush=True
        )

    def scale_up_and_down(self) -> None:
        def state() -> Any:
            self.kubelet.sync()
            return self.members().get(EXTRA, {}).get("state")

        self.install(rings={"users": {"zones": {"c": 3}}})
        until("the join", lambda: state() == "active")
        self.admin.annulus("node", "drain", "users", EXTRA)
        until("the removal", lambda: state() is None)
        self.install(rings={"users": {"zones": {"c": 2}}}, acceptRemoval=[EXTRA])
        self.finish_roll(self.start_roll(), self.kubelet.sync)
        self.assertEqual(self.kubelet.stops, [*NODES, EXTRA])
        self.admin.annulus("node", "forget", "users", EXTRA)
        self.assertEqual(sorted(self.members()), NODES)
