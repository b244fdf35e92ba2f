"""Traces reach a real OpenTelemetry collector, and Prometheus answers every query of the Grafana dashboard."""

import gzip
import http.server
import importlib.resources
import json
import subprocess
import threading

from cluster import ROOT, until
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from watched import Watched, free_port

TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


class Traces(Watched):
    OPTIONS = "--echo-first-ms 50 --echo-next-ms 20 --api-port 0"

    def start_collector(self, port):
        """Starts the collector Rotel, which passes spans on to this test."""
        spans = self.spans

        class Backend(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"]))
                batch = ExportTraceServiceRequest.FromString(gzip.decompress(body))
                spans.extend(span for one in batch.resource_spans for scope in one.scope_spans for span in scope.spans)
                self.send_response_only(200)
                self.end_headers()

        backend = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Backend)
        threading.Thread(target=backend.serve_forever, daemon=True).start()
        self.addCleanup(backend.server_close)
        self.addCleanup(backend.shutdown)
        line = [
            *(importlib.resources.files("rotel") / "rotel-agent", "start"),
            *("--otlp-http-endpoint", f"127.0.0.1:{port}", "--otlp-grpc-endpoint", f"127.0.0.1:{free_port()}"),
            *("--otlp-exporter-endpoint", f"http://127.0.0.1:{backend.server_port}"),
            *("--otlp-exporter-protocol", "http"),
        ]
        return self.launch(line, port, stdout=subprocess.DEVNULL)

    def trace(self, answer):
        """The spans of an answer, by name."""
        _, trace, span, _ = answer.headers["traceparent"].split("-")
        until(lambda: any(one.span_id.hex() == span for one in self.spans))
        return {one.name: one for one in self.spans if one.trace_id.hex() == trace}

    def test_a_request_continues_its_trace_and_never_waits_for_the_collector(self):
        self.spans, port = [], free_port()
        sampled = {"traceparent": f"00-{TRACE}-{PARENT}-01"}
        self.assertEqual(self.ask(headers=sampled).headers["traceparent"], sampled["traceparent"])
        self.assertNotIn("traceparent", self.ask(headers={"traceparent": "nonsense"}).headers)

        collector = self.start_collector(port)
        self.configure(f'[traces]\nurl = "http://127.0.0.1:{port}/v1/traces"\n')
        self.ask(headers={"traceparent": f"00-{'a' * 32}-{PARENT}-00"})
        answers = [self.ask(headers=sampled, stream=True), self.ask(), self.ask("missing")]
        streamed, whole, refused = map(self.trace, answers)

        root = streamed["POST /v1/chat/completions"]
        self.assertEqual((root.trace_id.hex(), root.parent_span_id.hex()), (TRACE, PARENT))
        for spans, answer in zip((streamed, whole), answers):
            root, prefill, decode = (spans[name] for name in ("POST /v1/chat/completions", "prefill", "decode"))
            attributes = {one.key: one.value.string_value or one.value.int_value for one in root.attributes}
            self.assertEqual(attributes["izar.request.id"], answer.headers["x-request-id"])
            self.assertEqual((attributes["gen_ai.request.model"], attributes["gen_ai.usage.output_tokens"]), ("echo", 8))
            self.assertEqual({prefill.parent_span_id, decode.parent_span_id}, {root.span_id})
            self.assertEqual(prefill.end_time_unix_nano, decode.start_time_unix_nano)
            self.assertGreaterEqual(root.end_time_unix_nano, decode.end_time_unix_nano)
        self.assertIn("model_not_found", str(refused))
        self.assertNotIn("a" * 32, {span.trace_id.hex() for span in self.spans})
        for secret in ("hello", self.ready["key"]):
            self.assertNotIn(secret, str(self.spans))

        with self.paused(collector.pid):
            until(lambda: self.assertTrue(self.ask().is_success) or "export traces" in str(self.izar("alerts list")))
            collector.kill()
        collector.wait()
        self.start_collector(port)
        self.assertIn("decode", self.trace(self.ask()))
        until(lambda: not self.izar("alerts list")["problems"])


class Dashboard(Watched):
    OPTIONS = "--echo-next-ms 5 --api-port 0"

    def test_every_query_returns_data(self):
        self.gpu("gpu0 utilization 40")
        port, config = free_port(), self.folder / "prometheus.yml"
        job = {
            "job_name": "izar",
            "scheme": "https",
            "scrape_interval": "1s",
            "tls_config": {"ca_file": self.ready["ca"]},
            "authorization": {"credentials_file": str(self.folder / "cluster/metrics-token")},
            "static_configs": [{"targets": [self.endpoints[0][8:]], "labels": {"cluster": "dev", "site": "local", "node": "c1"}}],
        }
        config.write_text(json.dumps({"scrape_configs": [job]}))
        line = ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={self.folder}/tsdb"]
        self.launch([*line, f"--web.listen-address=127.0.0.1:{port}"], port, stderr=subprocess.DEVNULL)

        def has_data(query):
            query = query.replace("$cluster", "dev").replace("$site", "local").replace("$__rate_interval", "10s")
            answer = self.http.get(f"http://127.0.0.1:{port}/api/v1/query", params={"query": query})
            return answer.is_success and any(one["value"][1] != "NaN" for one in answer.json()["data"]["result"])

        dashboard = json.loads((ROOT / "ansible/roles/monitoring/files/dashboard.json").read_text())
        with self.traffic("echo", stream=True):
            for query in (target["expr"] for panel in dashboard["panels"] for target in panel["targets"]):
                with self.subTest(query):
                    until(lambda: has_data(query))
