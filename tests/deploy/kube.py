"""A real Kubernetes control plane, and a stand-in for the kubelet and cluster DNS."""

import base64
import json
import os
import re
import secrets
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from sandbox import GID, IMAGE, UID, Network, Sandbox, run, spawn, until


def kubectl(command: str, *args: str, stdin: str = "") -> str:
    return run("kubectl", *command.split(), *args, stdin=stdin)


def get(resource: str) -> Any:
    return json.loads(kubectl(f"get {resource} -o json"))


def files_of(kind: str, name: str) -> dict[str, str]:
    """The contents of a `secret` or `configMap`."""
    data: dict[str, str] = get(f"{kind}/{name}")["data"]
    if kind == "secret":
        return {key: base64.b64decode(value).decode() for key, value in data.items()}
    return data


def start_control_plane(network: Network) -> None:
    """Points kubectl and Helm at the `annulus` namespace of a new cluster."""
    home, token = network.directory, secrets.token_hex()
    config = Path.home() / ".kube/config"

    def start(program: str, *args: str) -> None:
        # Only errors are shown: these programs log thousands of lines.
        script = 'exec "$@" 2> >(grep -E "^(Error|F[0-9]{4})| C [|] " >&2)'
        spawn(network.test, "bash", "-c", script, "-", program, *args)

    (home / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    run("openssl", "genrsa", "-out", home / "accounts.key")
    start("etcd", f"--data-dir={home}/etcd")
    start(
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        "--service-cluster-ip-range=198.51.100.0/24",
        "--service-account-issuer=test",
        f"--service-account-key-file={home}/accounts.key",
        f"--service-account-signing-key-file={home}/accounts.key",
        f"--token-auth-file={home}/tokens",
        f"--cert-dir={home}",
    )
    kubectl(
        "config set-cluster test --server=https://127.0.0.1:6443",
        f"--certificate-authority={home}/apiserver.crt",
    )
    kubectl(f"config set-credentials test --token={token}")
    kubectl("config set-context test --cluster=test --user=test --namespace=annulus")
    kubectl("config use-context test")
    until("kube-apiserver", lambda: kubectl("get --raw /readyz"))
    common = (f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0")
    controllers = "statefulset,disruption,endpointslice,serviceaccount,pvc-protection"
    controllers += ",deployment,replicaset"
    start("kube-controller-manager", *common, f"--controllers={controllers}")
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node"}}
    kubectl("create -f -", stdin=json.dumps(node))
    kubectl("create namespace annulus")
    kubectl("label namespace annulus pod-security.kubernetes.io/enforce=restricted")
    until("the service account", lambda: get("serviceaccount/default"))


class Pod(Sandbox):
    """Runs a pod that a controller created."""

    def __init__(self, network: Network, name: str) -> None:
        super().__init__(network)
        self.name = name
        self.launch()

    def launch(self) -> None:
        until(self.name, partial(get, f"pod/{self.name}"))
        self.spec = get(f"pod/{self.name}")["spec"]
        # Any other container is a user's service, which a subclass runs.
        self.container = self.spec["containers"][-1]
        user = self.spec["securityContext"]
        self.test.assertEqual((user["runAsUser"], user["runAsGroup"]), (UID, GID))
        binding = {"metadata": {"name": self.name}, "target": {"name": "node"}}
        self._post("binding", {"apiVersion": "v1", "kind": "Binding", **binding})

        self.set_variables(self.container)
        self._mount_volumes()
        self.start_sidecars()
        self.start_container()

    def start_container(self) -> None:
        self.start(*map(self._expand, self.container["args"]))
        until(f"{self.name} to start", lambda: self.probe("startup"))
        self.report(ready=False)

    def start_sidecars(self) -> None:
        """A subclass runs them."""
        self.test.assertNotIn("initContainers", self.spec)

    def set_variables(self, container: Any) -> None:
        fields = {"metadata.name": self.name, "status.podIP": self.ip}
        for variable in container["env"]:
            source = variable.get("valueFrom", {})
            if field := source.get("fieldRef"):
                value = fields[field["fieldPath"]]
            elif key := source.get("secretKeyRef"):
                value = files_of("secret", key["name"])[key["key"]]
            else:
                value = self._expand(variable.get("value", ""))
            self.env[variable["name"]] = value

    def terminate(self) -> None:
        self.process.terminate()

    def has_exited(self) -> bool:
        return self.process.poll() is not None

    def probe(self, kind: str) -> bool:
        request = self.container[f"{kind}Probe"]["httpGet"]
        ports = {p["name"]: p["containerPort"] for p in self.container["ports"]}
        return self.responds(ports[request["port"]], request["path"])

    def wait_ready(self) -> None:
        until(f"{self.name} to be ready", lambda: self.probe("readiness"))
        self.report(ready=True)

    def evict(self) -> str:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction"}
        return self._post("eviction", {**eviction, "metadata": {"name": self.name}})

    def delete(self) -> None:
        self.process.terminate()
        self.remove()

    def remove(self) -> None:
        """Completes a deletion after SIGTERM."""
        grace_period = self.spec["terminationGracePeriodSeconds"]
        self.test.assertEqual(self.process.wait(grace_period), 0)
        run("ip", "link", "delete", self.namespace)
        kubectl(f"delete pod {self.name} --force --wait=false")

    def _expand(self, text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda match: self.env[match[1]], text)

    def _post(self, subresource: str, body: object) -> str:
        path = f"/api/v1/namespaces/annulus/pods/{self.name}/{subresource}"
        return kubectl(f"create --raw {path} -f -", stdin=json.dumps(body))

    def report(self, ready: bool) -> None:
        self.ready = ready
        conditions = [{"type": "Ready", "status": str(ready)}]
        status = {"phase": "Running", "podIP": self.ip, "conditions": conditions}
        patch = json.dumps({"status": status})
        kubectl(f"patch pod {self.name} --subresource=status --patch", patch)

    def _mount_volumes(self) -> None:
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            volume = volumes[mount["name"]]
            if source := volume.get("secret"):
                files = files_of("secret", source["secretName"])
            elif source := volume.get("configMap"):
                files = files_of("configMap", source["name"])
            elif source := volume.get("projected"):
                files = {}
                for part in source["sources"]:
                    ((kind, reference),) = part.items()
                    files |= files_of(kind, reference["name"])
            else:
                self.test.assertTrue(
                    {"persistentVolumeClaim", "emptyDir"} & set(volume)
                )
                self.test.assertEqual(mount["mountPath"], IMAGE["WORKDIR"])
                continue
            for name, text in files.items():
                path = self.path(f"{mount['mountPath']}/{name}")
                path.write_text(text)
                path.chmod(source["defaultMode"])
                os.chown(path, 0, self.spec["securityContext"]["fsGroup"])


class Kubelet:
    """Starts, probes and stops pods as the API server asks, whenever `sync` is called."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.pod_type: type[Pod] = Pod
        self.running: dict[str, Pod] = {}
        # The pods that were stopped, in order.
        self.stops: list[str] = []
        # The most pods that were ever stopped or unready at once.
        self.most_unready = 0
        # The seconds from a pod's exit to its next start, by prefix of its name.
        self.away: dict[str, float] = {}
        self.on_exit: Callable[[str], None] = lambda _: None
        self._terminating: dict[str, tuple[Pod, float]] = {}
        self._exited: dict[str, tuple[Pod, float]] = {}

    def sync(self) -> bool:
        """Returns whether every pod is ready."""
        pods = {p["metadata"]["name"]: p["metadata"] for p in get("pods")["items"]}
        for name, metadata in pods.items():
            if name in self._terminating:
                self._reap(name)
            elif name not in self.running:
                self._start(name)
            elif "deletionTimestamp" in metadata:
                pod = self.running.pop(name)
                pod.terminate()
                grace_period = metadata["deletionGracePeriodSeconds"]
                self._terminating[name] = pod, time.monotonic() + grace_period
                self.stops.append(name)
        self.network.publish(dns_records())
        for pod in self.running.values():
            if (ready := pod.probe("readiness")) != pod.ready:
                pod.report(ready)
        unready = len(pods) - sum(pod.ready for pod in self.running.values())
        self.most_unready = max(self.most_unready, unready)
        return not unready

    def _reap(self, name: str) -> None:
        pod, deadline = self._terminating[name]
        if not pod.has_exited():
            pod.test.assertLess(time.monotonic(), deadline, f"{name} did not exit")
            return
        del self._terminating[name]
        away = sum(s for prefix, s in self.away.items() if name.startswith(prefix))
        self._exited[name] = pod, time.monotonic() + away
        self.on_exit(name)
        pod.remove()

    def _start(self, name: str) -> None:
        if name not in self._exited:
            self.running[name] = self.pod_type(self.network, name)
        elif time.monotonic() >= self._exited[name][1]:
            self.running[name] = pod = self._exited.pop(name)[0]
            pod.renew_address()
            pod.launch()


def dns_records() -> dict[str, str]:
    """The pod names that cluster DNS would serve, with their addresses."""
    records = {}
    for item in get("endpointslices")["items"]:
        service = item["metadata"]["labels"]["kubernetes.io/service-name"]
        for endpoint in item["endpoints"] or []:
            if endpoint["conditions"]["ready"] and "hostname" in endpoint:
                name = f"{endpoint['hostname']}.{service}.annulus.svc.cluster.local"
                records[name] = endpoint["addresses"][0]
    return records
