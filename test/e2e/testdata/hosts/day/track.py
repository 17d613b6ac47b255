"""track.py write|read logs a run with an artifact to MLflow, or prints those of the workspace."""

import sys

import mlflow

mlflow.set_experiment("day")
if sys.argv[1] == "write":
    mlflow.log_metric("accuracy", 0.875)
    mlflow.log_text("weights " * 1_000_000, "model.txt")
else:
    runs = mlflow.search_runs(search_all_experiments=True, output_format="list")
    print("runs:", len(runs))
    for run in runs:
        print(run.data.metrics, len(mlflow.artifacts.load_text(run.info.artifact_uri + "/model.txt")))
