"""bench.py OUT measures MiniLM's texts per CPU second, and writes OUT/bench/embeddings.json.

Every candidate computes in FP32 on one thread. The servers get requests of 32 texts from four clients.
sentence-transformers gets all texts in one call, without HTTP, so it can sort them all by length.
"""
import concurrent.futures
import contextlib
import json
import os
import pathlib
import pydoc_data.topics
import random
import socket
import statistics
import subprocess
import sys
import time

os.environ.update(OMP_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false", DO_NOT_TRACK="1",
                  INFINITY_ANONYMOUS_USAGE_STATS="0", HF_HUB_DISABLE_TELEMETRY="1")

import numpy
import openai

import reference

TEXTS, REQUEST, CLIENTS, ROUNDS = 256, 32, 4, 3
TARGETS = {"sentence-transformers": 1.5, "infinity": 3}
COSINE = 0.9999


def mixed_texts():
    """Returns English passages of 3 to 200 words. Most are short, like queries."""
    rng = random.Random(1)
    words = [w for w in " ".join(pydoc_data.topics.topics.values()).split() if w.isalpha()]
    starts = [rng.randrange(len(words) - 200) for _ in range(TEXTS)]
    return [" ".join(words[s:s + int(3 * (200 / 3) ** rng.random())]) for s in starts]


def cpu_seconds(pid):
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def server(command, log):
    """Starts a server on a free port, and yields its process ID and a function that embeds texts."""
    with socket.create_server(("127.0.0.1", 0)) as s:
        port = s.getsockname()[1]
    client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="none", max_retries=0)

    def embed(texts):
        parts = [texts[i:i + REQUEST] for i in range(0, len(texts), REQUEST)]
        with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
            replies = pool.map(lambda part: client.embeddings.create(model="minilm", input=part), parts)
        return [d.embedding for reply in replies for d in reply.data]

    with log.open("w") as output:
        process = subprocess.Popen([str(word).replace("PORT", str(port)) for word in command], cwd=log.parent,
                                   stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + 300
        while True:
            try:
                embed(["ready?"])
                break
            except openai.APIError as error:
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"{command[0]} did not start: {error}; see {log}")
                time.sleep(0.5)
        yield process.pid, embed
    finally:
        process.terminate()
        process.wait()


def main(out):
    folder = out / "embeddings/models" / reference.MINILM.split("/")[1]
    model = reference.export(reference.MINILM, folder)
    texts = mixed_texts()
    want = model.encode(texts)
    ours = [out / "bin/rxvision", "serve", folder, "--model", "minilm", "--listen", "127.0.0.1:PORT"]
    infinity = [out / "tools/infinity/bin/infinity_emb", "v2", "--model-id", reference.MINILM, "--served-model-name",
                "minilm", "--device", "cpu", "--dtype", "float32", "--no-bettertransformer", "--no-model-warmup",
                "--url-prefix", "/v1", "--host", "127.0.0.1", "--port", "PORT"]

    with server(ours, out / "embeddings/rxvision.log") as a, server(infinity, out / "embeddings/infinity.log") as b:
        candidates = {
            "rxvision": a, "infinity": b, "sentence-transformers": (os.getpid(), model.encode),
            "sentence-transformers, batches of 8": (os.getpid(), lambda t: model.encode(t, batch_size=8)),
        }
        rates = {name: [] for name in candidates}
        cosines = {}
        for _ in range(ROUNDS):
            for name, (pid, embed) in candidates.items():
                before = cpu_seconds(pid)
                got = numpy.array(embed(texts))
                rates[name].append(round(len(texts) / (cpu_seconds(pid) - before), 1))
                cosines[name] = float(((got * want).sum(1) / numpy.linalg.norm(got, axis=1)).min())
                print(f"{name}: {rates[name][-1]} texts per CPU second, cosine {cosines[name]:.6f}", flush=True)

    ratios = {name: round(statistics.median(rates["rxvision"]) / statistics.median(r), 2) for name, r in rates.items()}
    missed = [f"{ratios[name]} times {name}, target {t}" for name, t in TARGETS.items() if ratios[name] < t]
    if cosines["rxvision"] < COSINE:
        missed.append(f"cosine {cosines['rxvision']}, target {COSINE}")
    (out / "bench").mkdir(exist_ok=True)
    result = {"texts_per_cpu_second": rates, "ratios": ratios, "lowest_cosine": cosines, "missed": missed}
    (out / "bench/embeddings.json").write_text(json.dumps(result, indent=2) + "\n")
    print(f"ratios: {ratios}\nmissed targets: {'; '.join(missed) or 'none'}")


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]).resolve())
