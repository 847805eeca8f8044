"""A real Prometheus that finds the pods by their annotations, and has the chart's rules."""

import contextlib
import json
import re
import subprocess

from programs import CHART, ENVIRONMENT, IPV6, LOGS, STATE

ADDRESS = "127.0.0.1:9090"


def configuration(rules):
    annotation = "__meta_kubernetes_pod_annotation_prometheus_io_"
    relabelling = [
        {"source_labels": [f"{annotation}scrape"], "regex": "true", "action": "keep"},
        {
            "source_labels": ["__meta_kubernetes_pod_ip", f"{annotation}port"],
            "regex": "(.*);(.*)",
            "replacement": "[$1]:$2" if IPV6 else "$1:$2",
            "target_label": "__address__",
        },
        {"source_labels": ["__meta_kubernetes_namespace"], "target_label": "namespace"},
    ]
    pods = {"role": "pod", "kubeconfig_file": ENVIRONMENT["KUBECONFIG"]}
    return {
        "global": {"scrape_interval": "3s", "evaluation_interval": "3s"},
        "rule_files": [str(rules)],
        "scrape_configs": [{"job_name": "torchfs", "kubernetes_sd_configs": [pods], "relabel_configs": relabelling}],
    }


@contextlib.contextmanager
def running_prometheus(kube):
    """Yields a function that returns the result of a query. Alerts fire after seconds instead of minutes."""
    directory = STATE / "prometheus"
    directory.mkdir()
    rules = directory / "alerts.yaml"
    rules.write_text(re.sub(r"\bfor: \d+m", "for: 3s", (CHART / "files/alerts.yaml").read_text()))
    (directory / "prometheus.yml").write_text(json.dumps(configuration(rules)))
    command = ["setpriv", "--pdeathsig=KILL", *kube.in_network, "prometheus", f"--web.listen-address={ADDRESS}"]
    with open(LOGS / "prometheus.log", "w") as log:
        server = subprocess.Popen(command, cwd=directory, env=ENVIRONMENT, stdout=log, stderr=log)
    try:
        yield lambda query: json.loads(kube.http_get(f"http://{ADDRESS}/api/v1/query?query={query}"))["data"]["result"]
    finally:
        server.kill()
        server.wait()
