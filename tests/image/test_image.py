"""The Compose file's services and the chart's pods, run from the image."""

import json
import re
import signal
import subprocess

import test_compose
import test_helm_movers
import test_helm_redis
from container import Container, ContainerPod
from helm_release import ReleaseTest
from kube import Kubelet, dns_records
from sandbox import until

SERVERS = [f"annulus-{number}" for number in range(3)]
NODES = [f"annulus-users-{zone}-0" for zone in "abc"]
EXTRA = "annulus-users-c-1"


class Cluster(ReleaseTest):
    def test_no_write_is_lost_in_a_join_a_crash_restarts_and_a_drain(self) -> None:
        self.install_ring()
        load = "kv load users --count=1000 --run=1h --rate=200 --output=json"
        self.client.start(*load.split(), stdout=subprocess.PIPE)
        until("the load", lambda: all(self.key_counts().values()))

        self.install(rings={"users": {"zones": {"c": 2}}})
        until("the new node", lambda: self.has_ready(7))
        self.ask(f"node join users {EXTRA}")
        until("the new node's keys", lambda: self.key_counts()[EXTRA])

        self.kill_the_leader()

        changed = {"round": "1"}
        self.install(
            podAnnotations=changed, rings={"users": {"podAnnotations": changed}}
        )
        self.finish_roll(self.start_roll(), self.kubelet.sync)
        self.assertEqual(self.kubelet.stops, [*SERVERS, *NODES, EXTRA])

        # The node that joined must now serve the keys of its zone alone.
        self.ask(f"node drain users {NODES[-1]}")
        until("the removal", lambda: sorted(self.key_counts()) == [*NODES[:-1], EXTRA])
        self.admin.annulus("cluster", "verify")

        self.assertIsNone(self.client.process.poll(), "the load ended early")
        self.client.process.send_signal(signal.SIGINT)
        report = json.loads(self.client.process.communicate(timeout=60)[0])["run"]
        print(report)
        for count in ("lost", "wrong_reads", "unread"):
            self.assertEqual(report[count], "0", report)
        self.assertGreater(int(report["puts"]), 0)
        self.assertEqual(self.client.process.returncode, 0)

    def has_ready(self, pods: int) -> bool:
        """Also requires that the pods' names resolve."""
        names = len(dns_records())
        return self.kubelet.sync() and names == pods

    def key_counts(self) -> dict[str, int]:
        nodes = self.ask("node list users")["nodes"]
        members = (node for node in nodes if node["member"])
        return {
            node["node"]: int((node["load"] or {}).get("keys", 0)) for node in members
        }

    def install_ring(self) -> None:
        self.create_server_secret()
        self.create_node_secret("users", *NODES, EXTRA)
        notes = self.install(tls={"secretName": "annulus-tls"}, log={"filter": "error"})
        self.admin, self.client = self.user("admin"), self.user("client")
        for user in (self.admin, self.client):
            user.env.update(re.findall(r"(ANNULUS_ENDPOINTS)=(\S+)", notes))
        self.kubelet = Kubelet(self.network)
        self.kubelet.pod_type = ContainerPod
        until("the servers", lambda: self.has_ready(3))
        self.ask("ring create users --slot-bits=8 --soak=0s --grace=0s")
        ring = {"zones": {"a": 1, "b": 1, "c": 1}, "tlsSecretName": "users-tls"}
        self.install(rings={"users": ring})
        until("the nodes", lambda: self.has_ready(6))
        self.admin.annulus("ring", "bootstrap", "users", *NODES)
        until("the ring", lambda: self.admin.annulus("check", "--strict"))

    def kill_the_leader(self) -> None:
        def leader_seen_by(server: str) -> int:
            # By its bare name, as `kubectl exec` runs it.
            command = "annulus cluster status --output=json"
            status = self.kubelet.running[server].execute(*command.split())
            return int(json.loads(status)["leader_id"] or 0)

        leader = leader_seen_by(SERVERS[0])
        pod = self.kubelet.running[SERVERS[leader - 1]]
        assert isinstance(pod, ContainerPod)
        pod.kill()
        survivor = SERVERS[leader % 3]
        until("a new leader", lambda: leader_seen_by(survivor) not in (0, leader))
        pod.start_container()
        until("the old leader", self.kubelet.sync)


class Compose(test_compose.Compose):
    host_type = Container


class RedisPod(test_helm_redis.RedisPod, ContainerPod):
    """The agent runs in the image, and this host's Redis beside it."""


class Redis(test_helm_redis.Redis):
    pod_type = RedisPod

    def roll_after_changed_secrets(self) -> None:
        gateway = self.gateway()
        assert isinstance(gateway, RedisPod)
        super().roll_after_changed_secrets()
        self.assertTrue(gateway.has_run_hook)


class Postgres(test_helm_movers.Postgres):
    pod_type = ContainerPod
