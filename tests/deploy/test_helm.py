import json
import re
import unittest

from kube import Pod, dns_records, get, kubectl, start_control_plane
from sandbox import BINARY, REPOSITORY, CommandFailed, Network, Sandbox, run, until

CHART = REPOSITORY / "deploy/helm/annulus"
IMAGE = "--set=image.repository=registry.example/annulus"
DOMAIN = "annulus.annulus.svc.cluster.local"


class Values(unittest.TestCase):
    def test_the_chart_passes_lint_with_its_pod_monitor(self) -> None:
        values = "--set=insecure=true,podMonitor.enabled=true,podMonitor.labels.a=b"
        run("helm", "lint", "--strict", CHART, IMAGE, values)
        self.assertIn("kind: PodMonitor", run("helm", "template", CHART, IMAGE, values))

    def test_bad_values_are_rejected_by_name(self) -> None:
        for value, message in {
            "insecure=false": "tls.secretName",
            "image.repository=": "image.repository",
            "serverIds={1,1,2}": "serverIds",
            "serverIds={0}": "serverIds",
            "replicas=5": "replicas",
            "config.raft.heartbeat_ms=1s": "heartbeat_ms",
        }.items():
            with self.subTest(value), self.assertRaisesRegex(CommandFailed, message):
                run("helm", "template", CHART, IMAGE, f"--set=insecure=true,{value}")


class Installed(unittest.TestCase):
    def setUp(self) -> None:
        self.network = Network(self)
        start_control_plane(self.network)

    def install(self, **values: object) -> str:
        command = "helm upgrade --install --reuse-values --values=- annulus"
        return run(*command.split(), CHART, IMAGE, stdin=json.dumps(values))

    def publish(self, pods: list[Pod]) -> None:
        addresses = {pod.ip for pod in pods}
        until("DNS records", lambda: set(dns_records().values()) == addresses)
        self.network.publish(dns_records())

    def create_secret_and_admin(self) -> Sandbox:
        admin = Sandbox(self.network)
        certs = admin.path("/certs")
        run(BINARY, "cert", "init", "--dir", certs)
        issue = (BINARY, "cert", "issue", "--dir", certs)
        run(*issue, "--role=server", "--name=servers", f"--host=*.{DOMAIN}")
        run(*issue, "--role=admin", "--name=alice")
        run("chmod", "-R", "a+rX", certs)
        kubectl(
            "create secret generic annulus-tls",
            f"--from-file={certs}/ca.crt",
            f"--from-file=tls.crt={certs}/servers.crt",
            f"--from-file=tls.key={certs}/servers.key",
        )
        admin.env = {
            "ANNULUS_TLS_CA": "/certs/ca.crt",
            "ANNULUS_TLS_CERT": "/certs/alice.crt",
            "ANNULUS_TLS_KEY": "/certs/alice.key",
        }
        return admin

    def test_a_tls_cluster_survives_an_eviction_and_a_lost_volume(self) -> None:
        admin = self.create_secret_and_admin()
        notes = self.install(tls={"secretName": "annulus-tls"})
        admin.env.update(re.findall(r"(ANNULUS_ENDPOINTS)=(\S+)", notes))
        pods = [Pod(self.network, f"annulus-{n}") for n in range(3)]
        self.assertTrue(pods[0].probe("liveness"))
        self.assertFalse(pods[0].probe("readiness"))
        self.publish(pods)
        for pod in pods:
            pod.wait_ready()
        admin.annulus("ring", "create", "users")
        self.assertIn(DOMAIN, pods[0].annulus("cluster", "status"))

        affinity = pods[0].spec["affinity"]["podAntiAffinity"]
        (term,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]
        selector = ",".join(map("=".join, term["labelSelector"]["matchLabels"].items()))
        self.assertEqual(len(get(f"pods --selector={selector}")["items"]), 3)

        until("the first eviction", pods[0].evict)
        with self.assertRaisesRegex(CommandFailed, "disruption budget"):
            pods[1].evict()
        pods[0].delete()
        admin.annulus("ring", "create", "orders")
        pods[0].renew_address()
        pods[0].launch()
        self.publish(pods)
        pods[0].wait_ready()

        template = get("statefulset/annulus")["spec"]["template"]
        self.install(serverIds=[1, 4, 3])
        self.assertEqual(get("statefulset/annulus")["spec"]["template"], template)
        kubectl("delete pvc data-annulus-1 --wait=false")
        pods[1].delete()
        pods[1] = Pod(self.network, "annulus-1")
        self.publish(pods)
        admin.annulus("cluster", "replace", "2", f"4=annulus-1.{DOMAIN}:7001")
        pods[1].wait_ready()
        admin.annulus("cluster", "verify")
        self.assertRegex(pods[1].annulus("ring", "list"), r"(?s)orders.*users")

    def test_a_customized_plaintext_server_grows_to_three(self) -> None:
        self.install(
            insecure=True,
            serverIds=[1],
            antiAffinity="preferred",
            config={"log": {"keep_entries": 2_000_000}},
            imagePullSecrets=[{"name": "registry"}],
            nodeSelector={"disk": "ssd"},
            tolerations=[{"key": "dedicated", "operator": "Exists"}],
            podAnnotations={"team": "storage"},
            persistence={"storageClass": "fast"},
        )
        pods = [Pod(self.network, "annulus-0")]
        self.publish(pods)
        pods[0].wait_ready()
        pods[0].annulus("ring", "create", "users")

        self.install(serverIds=[1, 2, 3])
        for n in (1, 2):
            pods.append(Pod(self.network, f"annulus-{n}"))
            self.publish(pods)
            pods[0].annulus("cluster", "add", f"{n + 1}=annulus-{n}.{DOMAIN}:7001")
            pods[n].wait_ready()
        pods[0].delete()
        self.assertIn("users", pods[2].annulus("ring", "list"))
