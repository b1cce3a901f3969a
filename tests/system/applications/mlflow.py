"""An MLflow tracking server is used, upgraded with `mlflow db upgrade`, and used again."""

import os
from pathlib import Path

from harness import Client, Server, main, run
from outbox import ExternalOutbox
from request_times import compare_requests

# Everything that would contact another host is off, and so are the workers for background jobs.
ENVIRONMENT = {
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "DO_NOT_TRACK": "true",
    "MLFLOW_MODEL_CATALOG_URI": "",
    "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false",
}

RUNS = 6


class Tracking:
    """The server of one MLflow version."""

    def __init__(self, programs, home="."):
        home = Path(home).absolute()
        self.mlflow = Path(programs) / "mlflow"
        self.client, self.database = Client(), home / "mlflow.db"
        self.uri = f"sqlite:///{self.database}"
        self.options = {"env": {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": home, **ENVIRONMENT}, "cwd": home}
        address = ["--host", "127.0.0.1", "--port", str(self.client.port)]
        command = [self.mlflow, "server", "--backend-store-uri", self.uri, *address, "--workers", "1"]
        self.server = Server(home / "mlflow", command, lambda: self.client.answers("/health"), **self.options)

    def cli(self, *arguments):
        run(self.mlflow, *arguments, **self.options)

    def install(self):
        self.start()
        self.server.stop()

    def start(self):
        self.server.start()

    def api(self, method, path, **body):
        return self.client.json(method, f"/api/2.0/mlflow/{path}", body)

    def work(self, label):
        """Logs runs in a new experiment and registers their models. Returns the id of the last run."""
        api = self.api
        experiment = api("POST", "experiments/create", name=label)["experiment_id"]
        api("POST", "registered-models/create", name=label)
        for number in range(RUNS):
            info = api("POST", "runs/create", experiment_id=experiment, start_time=number)["run"]["info"]
            run_id = info["run_id"]
            api("POST", "runs/log-parameter", run_id=run_id, key="Größe", value=str(number))
            # The value is a part of the table's primary key.
            losses = [{"key": "loss", "value": 1 / (step + 3), "timestamp": step, "step": step} for step in range(10)]
            api("POST", "runs/log-batch", run_id=run_id, metrics=losses)
            api("POST", "runs/log-metric", run_id=run_id, key="loss", value=1e-300, timestamp=10, step=10)
            api("POST", "runs/set-tag", run_id=run_id, key="stage", value="draft")
            api("POST", "runs/delete-tag", run_id=run_id, key="stage")
            api("POST", "runs/update", run_id=run_id, status="FINISHED", end_time=number + 1)
            api("POST", "model-versions/create", name=label, source=f"runs:/{run_id}/model", run_id=run_id)
            assert len(api("POST", "runs/search", experiment_ids=[experiment])["runs"]) == number + 1
        # This changes the key of the model, and through a foreign key those of its versions.
        api("POST", "registered-models/rename", name=label, new_name=f"{label}-renamed")
        return run_id


def capture_from(old_programs, new_programs):
    old, new = Tracking(old_programs), Tracking(new_programs)
    old.start()
    old.work("before")
    outboxd = ExternalOutbox(old.database)
    outboxd.daemon.start()
    old.work("captured")
    outboxd.assert_replicated()
    old.server.stop()

    assert "logged_models" not in outboxd.tables()
    new.cli("db", "upgrade", new.uri)
    new.start()
    new.api("DELETE", "registered-models/delete", name="before-renamed")
    new.work("upgraded")
    outboxd.assert_replicated()
    assert "logged_models" in outboxd.captures()
    assert len(outboxd.reader.rows["metrics"]) == 3 * RUNS * 11
    assert len(outboxd.reader.rows["model_versions"]) == 2 * RUNS
    outboxd.assert_withheld(
        {"secrets.encrypted_value", "secrets.wrapped_dek", "webhooks.secret"},
        {"datasets.digest", "metrics.value", "params.value", "trace_info.input_tokens"},
    )
    outboxd.assert_healthy()


def request_times(programs):
    compare_requests("MLflow", lambda home: Tracking(programs, home))


main(capture_from, request_times)
