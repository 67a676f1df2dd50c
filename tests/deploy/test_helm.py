import re
import textwrap
import tomllib
import unittest

from helm_release import CHART, DOMAIN, IMAGE, ROLL, ReleaseTest
from kube import Kubelet, Pod, dns_records, get, kubectl
from sandbox import CommandFailed, run, until

REDIS = "insecureSecrets=true,rings.r.zones.a=1,rings.r.redis.passwordSecretName=p"


class Values(unittest.TestCase):
    def test_the_chart_passes_lint_with_its_pod_monitor(self) -> None:
        values = "--set=insecure=true,podMonitor.enabled=true,podMonitor.labels.a=b"
        values += ",insecureSecrets=true,rings.User_data.zones.1=2"
        values += ",rings.c.zones.a=1,rings.c.redis.passwordSecretName=p"
        values += ",movers.s.tables=a=b,movers.E_1.exec={program}"
        run("helm", "lint", "--strict", CHART, IMAGE, values)
        self.assertIn("kind: PodMonitor", run("helm", "template", CHART, IMAGE, values))

    def test_a_redis_ring_needs_sidecars_but_no_gateway_or_join(self) -> None:
        template = ("helm", "template", CHART, IMAGE, f"--set=insecure=true,{REDIS}")
        with self.assertRaisesRegex(CommandFailed, "Kubernetes 1.29"):
            run(*template, "--kube-version=1.28.0")
        bare = run(*template, "--set=rings.r.join=false,rings.r.gateway.replicas=0")
        for text in ("--join", "kind: Deployment"):
            self.assertIn(text, run(*template, "--kube-version=1.29.0-eks"))
            self.assertNotIn(text, bare)

    def test_a_gateway_is_strict_unless_a_value_opts_out(self) -> None:
        template = ("helm", "template", CHART, IMAGE, f"--set=insecure=true,{REDIS}")
        self.assertNotIn("--strict", run(*template))
        for name in ("Scripts", "Multi"):
            value = f"--set=rings.r.gateway.strict{name}"
            self.assertNotIn("--strict", run(*template, f"{value}=true"))
            flags = re.findall(r"--strict\S+", run(*template, f"{value}=false"))
            self.assertEqual(flags, [f"--strict-{name.lower()}=false"])

    def test_a_password_is_exposed_only_on_request(self) -> None:
        template = ("helm", "template", CHART, IMAGE)
        plain = f"--set=insecure=true,{REDIS},insecureSecrets=false"
        tls = f"{plain},tls.secretName=s,rings.r.tlsSecretName=s,rings.r.gateway.tlsSecretName=s"
        mover = "--set=insecure=true,movers.s.tables=password_file = 'p'\n[tls]\n"
        for values, remedy in {
            f"{plain},rings.r.gateway.listenSecretName=s": "rings.r.tlsSecretName",
            tls: "gateway.listenSecretName",
            f"{mover}# mode = 'verify-full'": "verify-full",
        }.items():
            with self.assertRaisesRegex(CommandFailed, f"{remedy}.*or insecureSecrets"):
                run(*template, values)
            allowed = run(*template, values, "--set=insecureSecrets=true")
            self.assertEqual(allowed.count("- --insecure-secrets"), 1)
        for values in [
            f"{tls},rings.r.gateway.listenSecretName=s",
            f"{plain},rings.r.gateway.replicas=0",
            f"{mover}mode = 'prefer'",
        ]:
            self.assertNotIn("--insecure-secrets", run(*template, values))

    def test_json_without_tls_is_served_only_on_request(self) -> None:
        template = ("helm", "template", CHART, IMAGE, "--set=insecure=true")
        self.assertNotRegex(run(*template), "insecure.json")
        values = (
            "--set=serverIds={1},config.insecure_json=true,config.log.keep_entries=9"
        )
        rendered = run(*template, values, "--show-only=templates/configmap.yaml")
        config = tomllib.loads(textwrap.dedent(rendered.partition(".toml: |")[2]))
        self.assertIs(config["insecure_json"], True)
        self.assertEqual(config["log"], {"keep_entries": 9})

    def test_a_mover_needs_no_setting_and_null_removes_it(self) -> None:
        template = ("helm", "template", CHART, IMAGE, "--set=insecure=true")
        plain = run(*template, "--set-json=movers.s={}")
        self.assertRegex(plain, r"args:\s+- mover\s+- --ring=s\s")
        self.assertNotIn("--probe-stores", plain)
        unprobed = run(*template, "--set=movers.s.probeStores=false")
        self.assertIn("--probe-stores=false", unprobed)
        self.assertNotIn("mover", run(*template, "--set=movers.s=null"))

    def test_bad_values_are_rejected_by_name(self) -> None:
        for value, message in {
            "insecure=false": "tls.secretName",
            "image.repository=": "image.repository",
            "serverIds={1,1,2}": "serverIds",
            "serverIds={0}": "serverIds",
            "replicas=5": "replicas",
            "config.raft.heartbeat_ms=1s": "heartbeat_ms",
            "updateStrategy=Recreate": "updateStrategy",
            "rings.r.join=true": "zones",
            "rings.r.zones.a=-1": "zones/a",
            "rings.r.zones.a=1,rings.r.replicas=3": "replicas",
            "rings.r.zones.a=1,tls.secretName=s": "rings.r.tlsSecretName",
            "rings.r.zones.a=1,rings.r.tlsSecretName=s": "tls.secretName",
            "rings.r.zones.a=1,rings.r.tlsSecretName=s,tls.secretName=s,rings.r.join=true": "operatorSecretName",
            "rings.r.zones.a=1,rings.r.zoneLabel=rack,rings.r.nodeSelector.rack=b": "nodeSelector",
            "rings.r.zones.a-b=1,rings.r-a.zones.b=1": "both need StatefulSet",
            "rings.r_a.zones.a=1,rings.r-a.zones.b=1": "both need Service",
            f"rings.r.zones.{'a' * 40}=1": "52 characters",
            "rings.r.zones.a=1,rings.r.redis.maxMemory=1gb": "passwordSecretName",
            "rings.r.zones.a=1,rings.r.gateway.replicas=1": "redis",
            f"{REDIS},rings.r.redis.maxMemory=1Gi": "maxMemory",
            f"{REDIS},rings.r.tlsSecretName=s,tls.secretName=s": "gateway.tlsSecretName",
            f"{REDIS},rings.r-gateway.zones.a=1": "both need Service",
            "movers.s.replicas=2,tls.secretName=s": "movers.s.tlsSecretName",
            "movers.s.tlsSecretName=s": "tls.secretName",
            "movers.s.tables=t,movers.s.exec={program}": "not both",
            "movers.s.tables=tables.toml": "--set-file",
            "movers.s.exec=program": "exec",
            "movers.s.table=t": "table",
            "movers.s.replicas=2,rings.s.zones.mover=1": "both need StatefulSet",
            "movers.s.replicas=2,rings.s-mover.zones.a=1": "both need Service",
            f"movers.{'a' * 40}.replicas=2": "52 characters",
            "config.insecure_json=1": "insecure_json",
        }.items():
            with self.subTest(value), self.assertRaisesRegex(CommandFailed, message):
                run("helm", "template", CHART, IMAGE, f"--set=insecure=true,{value}")


class Installed(ReleaseTest):
    def publish(self, pods: list[Pod]) -> None:
        addresses = {pod.ip for pod in pods}
        until("DNS records", lambda: set(dns_records().values()) == addresses)
        self.network.publish(dns_records())

    def test_a_tls_cluster_survives_an_eviction_and_a_lost_volume(self) -> None:
        self.create_server_secret()
        admin = self.user("admin")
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

    def test_an_upgrade_deletes_only_the_servers_and_nodes_that_it_names(self) -> None:
        ring = {"zones": {"a": 2, "b": 1}}
        self.install(insecure=True, rings={"r": ring}, movers={"s": {}})
        fewer: dict[str, object] = {"rings": {"r": {"zones": {"a": 1}}}}
        accepted = {"acceptRemoval": ["annulus-r-a-1"]}
        refusals: list[tuple[dict[str, object], str]] = [
            (fewer, "acceptRemoval={annulus-r-a-1}"),
            ({"serverIds": [1]}, "acceptRemoval={annulus-1,annulus-2}"),
            ({"rings": {"r": {"zones": {"a": 0}}}, **accepted}, "pods annulus-r-a-0"),
            ({**accepted}, "which these values keep"),
        ]
        for values, error in refusals:
            with self.assertRaisesRegex(CommandFailed, re.escape(error)):
                self.install(CHART, **values)
        # Without --reuse-values, the whole ring would go.
        with self.assertRaisesRegex(CommandFailed, "r-a-0, .*r-a-1, .*r-b-0"):
            run("helm", "upgrade", "annulus", CHART, IMAGE, "--set=insecure=true")
        self.install(CHART, **fewer, **accepted, movers={"s": {"replicas": 1}})
        self.assertEqual(get("statefulset/annulus-r-a")["spec"]["replicas"], 1)
        budgets = [item["spec"] for item in get("poddisruptionbudgets")["items"]]
        lenient = [
            budget["selector"]["matchLabels"]["app.kubernetes.io/component"]
            for budget in budgets
            if budget.get("unhealthyPodEvictionPolicy") == "AlwaysAllow"
        ]
        self.assertEqual(lenient, ["mover"])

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

    def test_an_upgrade_stops_no_healthy_server_while_another_is_down(self) -> None:
        self.install(self.released_chart(), insecure=True, log={"filter": "error"})
        kubelet = Kubelet(self.network)
        until("the servers", lambda: kubelet.sync() and len(kubelet.running) == 3)
        down = kubelet.running["annulus-0"]
        down.stop()
        down.report(ready=False)

        self.install(podAnnotations={"round": "1"})
        until("the new revision", self.controller_is_current)
        for pod in get("pods")["items"]:
            self.assertNotIn("deletionTimestamp", pod["metadata"])

        # The stopped server cannot be probed, so the kubelet waits for its eviction.
        roll = self.start_roll()
        until(
            "an eviction",
            lambda: "deletionTimestamp" in get("pod/annulus-0")["metadata"],
        )
        kubelet.most_unready = 0
        self.finish_roll(roll, kubelet.sync)
        self.assertEqual(kubelet.stops, ["annulus-0", "annulus-1", "annulus-2"])
        self.assertEqual(kubelet.most_unready, 1)

        run("helm", "rollback", "annulus", "2")
        self.assertIn("up to date", run(ROLL, "annulus", "annulus"))
        for strategy in ("OnDelete", "RollingUpdate"):
            self.install(updateStrategy=strategy)
            live = get("statefulset/annulus")["spec"]["updateStrategy"]
            self.assertEqual(live["type"], strategy)
        self.assertIn("up to date", run(ROLL, "annulus", "annulus"))
        with self.assertRaisesRegex(CommandFailed, "no Annulus release typo"):
            run(ROLL, "annulus", "typo")
