"""Runs a job with Airflow's Nomad operator, and prints what the operator returns."""

from airflow.providers.nomad.operators.job import NomadJobOperator

JOB = """job "step" {
  type = "batch"
  group "g" {
    task "t" {
      driver = "raw_exec"
      config {
        command = "sh"
        args    = ["-c", "echo the answer; sleep 3"]
      }
    }
  }
}"""

print("returned:", NomadJobOperator(task_id="step", template_content=JOB).execute({}))
