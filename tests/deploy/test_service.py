"""The example of a service with its sidecar keeps its state through a rolling update."""

import json
import random
import re
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from urllib.request import Request, urlopen

from helm_release import ReleaseTest
from kube import Kubelet, Pod, kubectl
from sandbox import REPOSITORY, spawn, until

PODS = [f"counter-{number}" for number in range(3)]
PYTHON = REPOSITORY / "clients/python"


class ServicePod(Pod):
    """Runs the Python counter in place of the service's image."""

    def launch(self) -> None:
        self.env["ANNULUS_LOG"] = "error"
        super().launch()
        self.services = []
        for container in self.spec["containers"][:-1]:
            sidecars, self.env = self.env, {"PYTHONPATH": str(PYTHON)}
            self.set_variables(container)
            variables, self.env = self.env, sidecars
            command = [
                *("env", *map("=".join, variables.items())),
                *("nsenter", f"--net=/run/netns/{self.namespace}", sys.executable),
                *("-B", f"{PYTHON}/examples/counter.py", *container["args"]),
            ]
            self.services.append(spawn(self.test, *command))

    def terminate(self) -> None:
        self.ready = False
        for process in [*self.services, self.process]:
            process.terminate()

    def has_exited(self) -> bool:
        codes = {process.poll() for process in [*self.services, self.process]}
        self.test.assertLessEqual(codes, {None, 0})
        return None not in codes


class Service(ReleaseTest):
    def test_a_rolling_update_fails_and_loses_no_request(self) -> None:
        self.install_example()
        stopped, counts = threading.Event(), Counter[str]()

        def load() -> None:
            while not stopped.wait(0.02):
                key = f"key-{random.randrange(200)}"
                counts[key] += 1
                self.assertEqual(self.send("POST", key), counts[key], key)

        def is_updated() -> bool:
            return self.kubelet.sync() and sorted(self.kubelet.stops) == PODS

        with ThreadPoolExecutor() as pool:
            loading = pool.submit(load)
            try:
                until("the first requests", lambda: len(counts) > 100 or loading.done())
                kubectl("rollout restart statefulset/counter")
                until("the update", lambda: loading.done() or is_updated(), 300)
            finally:
                stopped.set()
            loading.result()
        self.assertEqual({key: self.send("GET", key) for key in counts}, counts)
        until("a healthy ring", lambda: self.admin.annulus("check", "--strict"))
        self.assertNotIn("hook_secret_missing", json.dumps(self.ask("check")))

    def send(self, method: str, key: str) -> int:
        """Picks a ready pod, as the Kubernetes Service would."""
        pods = [pod for name in PODS if (pod := self.kubelet.running.get(name))]
        ip = random.choice([pod.ip for pod in pods if pod.ready])
        request = Request(f"http://{ip}:8080/", headers={"X-Key": key}, method=method)
        with urlopen(request, timeout=30) as response:
            return int(json.load(response)["count"])

    def install_example(self) -> None:
        self.create_server_secret()
        notes = self.install(tls={"secretName": "annulus-tls"}, log={"filter": "error"})
        self.admin = self.user("admin")
        self.admin.env.update(re.findall(r"(ANNULUS_ENDPOINTS)=(\S+)", notes))
        self.kubelet = Kubelet(self.network)
        self.kubelet.pod_type = ServicePod
        until("the servers", lambda: self.has_ready(3))
        self.ask("ring create counters --exclusive --slot-bits=8 --soak=2s")
        self.ask("ring self-service counters on")

        files = [f"--from-file={self.certs}/ca.crt"]
        for pod in PODS:
            host = f"--host={pod}.counter-sidecars.annulus.svc.cluster.local"
            self.issue("node", pod, host, "--ring=counters")
            files += [f"--from-file={self.certs}/{pod}.{e}" for e in ("crt", "key")]
        kubectl("create secret generic counter-tls", *files)
        kubectl("create secret generic counter-hooks --from-literal=secret=test")
        kubectl(f"apply -f {REPOSITORY}/deploy/kubernetes/counter.yaml")
        until("the pods", lambda: self.has_ready(6))
        until(
            "the joins", lambda: len(self.ask("change list counters")["changes"]) == 3
        )
        self.ask("ring bootstrap counters")
        until("the ring", lambda: self.admin.annulus("check", "--strict"))
        until("the pods", self.kubelet.sync)

    def has_ready(self, pods: int) -> bool:
        return self.kubelet.sync() and len(self.kubelet.running) == pods
