"""demo.py RXVISION DATA trains, preempts, resumes, promotes and rolls back a model on this machine; see `make demo`.

It starts its own platform in a temporary directory, checks every step, and exits with 1 if one goes wrong.
"""

import contextlib
import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

os.environ.update(MLFLOW_DISABLE_TELEMETRY="true", ORT_DISABLE_TELEMETRY="1")

import mlflow
import train

HERE = pathlib.Path(__file__).resolve().parent
RXVISION, DATA = (os.path.abspath(arg) for arg in sys.argv[1:3])
STARTED = time.time()

# Takes all the memory of the first two nodes.
URGENT = """job "urgent" {
  priority  = 90
  node_pool = "training"
  constraint {
    attribute = "${node.unique.name}"
    regexp    = "^[ab]$"
  }
  group "urgent" {
    count = 2
    task "urgent" {
      driver = "raw_exec"
      config {
        command = "sleep"
        args    = ["3600"]
      }
      resources { memory = 3000 }
    }
  }
}"""


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as s:
        return f"127.0.0.1:{s.getsockname()[1]}"


ADDRESSES = {name: free_address() for name in ("http", "rpc", "raft", "agent-http", "gateway", "mlflow")}


def say(text):
    print(f"{time.time() - STARTED:4.0f} s  {text}", flush=True)


def check(ok, problem):
    if not ok:
        raise RuntimeError(problem)


def wait(what, probe, seconds=600):
    """Returns the first true result of probe. Errors count as false."""
    end, last = time.time() + seconds, None
    while time.time() < end:
        try:
            if last := probe():
                return last
        except (OSError, LookupError, mlflow.MlflowException) as error:
            last = error
        time.sleep(0.1)
    raise RuntimeError(f"timed out waiting until {what}: {last}")


def call(port, path, data=None):
    with urllib.request.urlopen(f"http://{ADDRESSES[port]}{path}", data, timeout=60) as response:
        return response.read().decode()


def api(path):
    return json.loads(call("http", "/v1" + path))


def rxvision(*args):
    env = dict(os.environ, NOMAD_ADDR="http://" + ADDRESSES["http"])
    subprocess.run([RXVISION, *args], cwd=HERE, env=env, check=True, stdout=subprocess.DEVNULL)


def start_training(name):
    rxvision("run", "--detach", "--name", name, "--node-pool", "training", "--priority", "20", "--nodes", "2",
             "--memory", "3000", "--env", "OMP_NUM_THREADS=1", "--data", "fashion=" + DATA,
             "--", "torchrun", "train.py", "fashion")


def attempts(job):
    """Returns the allocations of a job's rank 0, oldest first."""
    return sorted((a for a in api(f"/job/{job}/allocations") if a["Name"].endswith("[0]")),
                  key=lambda a: a["CreateIndex"])


def printed(alloc, pattern, stream="stdout"):
    text = call("http", f"/v1/client/fs/logs/{alloc['ID']}?task=main&type={stream}&plain=true")
    return re.findall(pattern, text)


def weights(job):
    """Waits until a training job has ended, and returns the digest of its weights."""
    wait(f"{job} has ended", lambda: api(f"/job/{job}")["Status"] == "dead")
    last = attempts(job)[-1]
    check(last["ClientStatus"] == "complete", f"{job} failed: " + "".join(printed(last, r"(?s).+", "stderr")))
    return printed(last, r"weights (\w+)")[0]


def crash(directory):
    """Kills a node's agent and its tasks: all processes whose arguments or variables name its directory."""
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            named = os.fsencode(directory) in (process / "cmdline").read_bytes().split(b"\0")
            if named or os.fsencode(directory) + b"/" in (process / "environ").read_bytes():
                os.kill(int(process.name), signal.SIGKILL)


def classify():
    photo = (HERE.parent / "fashion/images/0002-1.png").read_bytes()
    return call("gateway", "/v1/models/clothes/versions/champion/classify", photo)


def demo(tmp, start):
    def submit(name, text):
        (tmp / name).write_text(text)
        rxvision("job", "run", "--detach", str(tmp / name))

    def add_nodes(names):
        for name in names:
            start(name, "agent", "--name", name, "--server", ADDRESSES["rpc"], "--http-addr", free_address(),
                  "--raw-exec", "--stop-tasks-on-exit", "--node-pool", "training", "--reserve-memory", "4096",
                  "--host-path", sys.prefix, "--host-path", sys.base_prefix)  # for a demo that runs as root
        wait("the nodes are ready", lambda: set(names) <= {n["Name"] for n in api("/nodes") if n["Status"] == "ready"})

    start("dev", "dev", "--mlflow-program", os.path.join(sys.prefix, "bin/mlflow"),
          *(f"--{name}-addr={address}" for name, address in ADDRESSES.items()))
    wait("the platform is up", lambda: "Press Ctrl-C" in (tmp / "dev.log").read_text())
    add_nodes("ab")
    call("http", "/v1/operator/scheduler/configuration",
         b'{"PreemptionConfig": {"BatchSchedulerEnabled": true, "ServiceSchedulerEnabled": true}}')
    mlflow.set_tracking_uri("http://" + ADDRESSES["mlflow"])
    registry = mlflow.MlflowClient()
    say(f"the platform is up, with MLflow at {mlflow.get_tracking_uri()}")

    start_training("reference")
    reference = weights("reference")
    say(f"an uninterrupted run on two nodes ends with the weights {reference[:12]}, and registers version 1")

    start_training("train")
    wait("the training has begun", lambda: printed(attempts("train")[0], "saved step"))
    submit("urgent.hcl", URGENT)
    wait("an urgent job preempts it", lambda: attempts("train")[0]["DesiredStatus"] == "evict", 60)
    add_nodes("cd")
    result = weights("train")
    check(len(attempts("train")) == 2, "the training did not take exactly two attempts")
    first, second = attempts("train")
    saved, resumed = printed(first, r"saved step (\d+)")[-1], printed(second, r"starting at step (\d+)")[0]
    check(saved == resumed and int(saved) < train.STEPS, f"it saved step {saved} and resumed at step {resumed}")
    nodes = {a["NodeName"] for a in api("/job/train/allocations") if a["ClientStatus"] == "complete"}
    check(nodes == set("cd"), f"it finished on the nodes {nodes}")
    check(result == reference, f"its weights are {result}")
    say(f"a second run was preempted at step {saved}, resumed there on other nodes, and ends with the same weights")

    rxvision("job", "stop", "urgent")
    start_training("crash")
    stored = wait("a checkpoint is stored", lambda: [c for c in api("/checkpoints?job=crash") if c.get("Name")])
    victim = attempts("crash")[0]["NodeName"]
    crash(tmp / victim)
    wait("the gang is replaced", lambda: len(attempts("crash")) > 1, 180)
    add_nodes([victim])
    result = weights("crash")
    resumed = int(printed(attempts("crash")[-1], r"starting at step (\d+)")[0])
    check(resumed >= len(stored) * train.SAVE_EVERY, f"it resumed at step {resumed}")
    check(result == reference, f"its weights are {result}")
    say(f"a third run lost a node without notice, resumed at its checkpoint of step {resumed}, and ends the same")

    def runs():
        return mlflow.search_runs(experiment_names=["train"], output_format="list")

    wait("MLflow has one finished run", lambda: [run.info.status for run in runs()] == ["FINISHED"], 60)
    steps = [metric.step for metric in registry.get_metric_history(runs()[0].info.run_id, "loss")]
    check(sorted(steps) == list(range(100, train.STEPS + 1, 100)), f"MLflow has the steps {steps}")
    say("MLflow has both attempts in one run, with each step once")

    def deployment():
        return api("/job/serve/deployment") or {"ID": None, "Status": None}

    def promote(version, outcome):
        before = deployment()["ID"]
        registry.set_registered_model_alias("clothes", "champion", str(version))
        wait(f"the rollout is {outcome}", lambda: any(
            d["Status"] == outcome and d["ID"] not in (before, *known) for d in api("/job/serve/deployments")), 180)
        known.extend(d["ID"] for d in api("/job/serve/deployments"))

    def served():
        return (api("/models/clothes")["Aliases"] or {}).get("champion")

    rxvision("model", "link", "clothes")
    registry.set_registered_model_alias("clothes", "champion", "1")
    wait("version 1 is imported", served, 60)
    rxvision("job", "run", "serve.nomad.hcl")
    wait("it answers", classify, 60)
    known, answers, done = [deployment()["ID"]], [], threading.Event()

    def send_requests():
        while not done.wait(0.01):
            try:
                answers.append(classify())
            except OSError as error:
                answers.append(str(error))

    threading.Thread(target=send_requests, daemon=True).start()
    promote(2, "successful")
    check(served() == 2, f"rxvision's alias is at {served()}")
    say("setting the alias in MLflow has moved the traffic from version 1 to version 2")

    promote(train.register(train.network()).registered_model_version, "failed")
    wait("both aliases are back", lambda: (
        served() == 2 and registry.get_model_version_by_alias("clothes", "champion").version == "2"), 60)
    done.set()
    say("an untrained version failed its canary analysis, and the alias is back at version 2 in both registries")

    wrong = [answer for answer in answers if not re.match(r'[^T]*?"label": ?"Trouser"', answer)]
    check(answers and not wrong, f"{len(wrong)} of {len(answers)} requests failed: {wrong[:1]}")
    say(f"all {len(answers)} requests in the meantime got the right answer")


def main():
    with contextlib.ExitStack() as cleanup:
        tmp = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="rxvision-demo-")))
        env = dict(os.environ, PATH=os.path.join(sys.prefix, "bin") + os.pathsep + os.environ["PATH"])

        def start(name, *args):
            log = cleanup.enter_context(open(tmp / f"{name}.log", "w"))
            process = subprocess.Popen([RXVISION, *args, "--data-dir", tmp / name], env=env, stdout=log, stderr=log)
            cleanup.callback(process.wait)
            cleanup.callback(process.terminate)

        try:
            demo(tmp, start)
        except (RuntimeError, subprocess.CalledProcessError) as error:
            for log in sorted(tmp.glob("*.log")):
                print(f"--- {log.name}\n{log.read_text()[-1500:]}", file=sys.stderr)
            sys.exit(f"demo: {error}")


main()
