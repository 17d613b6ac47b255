import { useEffect, useLayoutEffect, useRef, useState } from "react";
import { APIError, may, pause, readStream, request, type Schema, url } from "../api";
import { operands, shell, short } from "../format";
import { Card, Command, Problem, Select } from "../parts";
import { useParam } from "../router";
import type { Screen, Span } from "../screen";

const tailBytes = 50_000;
const maxText = 200_000; // characters between two paints

/** Shows a log from path or, if the node has lost a finished one, from the history. */
function Log({ path, stored, follow }: { path: string; stored: string; follow: boolean }) {
  const [spans, setSpans] = useState<Span[]>([]);
  const [error, setError] = useState<Error | null>(null);
  const box = useRef<HTMLPreElement>(null);
  const atEnd = useRef(true);

  useEffect(() => {
    const stop = new AbortController();
    let unpainted = "";
    let screen: Screen | undefined;
    async function paint() {
      // A task may write faster than a page can draw.
      for (; !stop.signal.aborted; await pause(200)) {
        if (!unpainted) continue;
        screen ??= new (await import("../screen")).Screen();
        const written = screen.write(unpainted);
        unpainted = "";
        setSpans(await written);
      }
      screen?.close();
    }
    async function run() {
      while (!stop.signal.aborted) {
        try {
          const response = await request(`${path}&follow=${follow}`, { signal: stop.signal }).catch((error) => {
            if (follow || path === stored) throw error;
            return request(stored, { signal: stop.signal }).catch(() => Promise.reject(error));
          });
          unpainted = "";
          screen?.reset();
          setError(null);
          return await readStream(response, (piece) => (unpainted = (unpainted + piece).slice(-maxText)));
        } catch (error) {
          if (stop.signal.aborted) return;
          setError(error instanceof APIError ? error : new Error("The log was interrupted. Reconnecting…"));
          await pause(3000);
        }
      }
    }
    void run();
    paint().catch(setError);
    return () => stop.abort();
  }, [path, stored, follow]);
  useLayoutEffect(() => {
    if (atEnd.current) box.current!.scrollTo(0, box.current!.scrollHeight);
  }, [spans]);

  return (
    <>
      <Problem error={error} />
      <pre
        ref={box}
        className="output"
        tabIndex={0}
        role="log"
        aria-live="off"
        aria-label="Log"
        onScroll={({ currentTarget: e }) => (atEnd.current = e.scrollHeight - e.scrollTop - e.clientHeight < 20)}
      >
        {spans.map(({ text, style }, i) => (
          <span key={i} style={style}>
            {text}
          </span>
        ))}
        {!spans.length && <span className="muted">No output.</span>}
      </pre>
    </>
  );
}

export function Logs({ job }: { job: Schema["console.Job"] }) {
  const allocs = job.Allocs!.filter((a) => a.Tasks?.length);
  const [id, setID] = useParam("alloc");
  const [name, setName] = useParam("task");
  const [stream, setStream] = useParam("log", job.Groups?.some((g) => g.Models && !g.Batch) ? "stderr" : "stdout");
  const alloc = allocs.find((a) => a.ID === id) ?? allocs.find((a) => a.Started) ?? allocs[0];
  const mayRead = may(job, "read-logs", "read-fs");
  if (!alloc || !(mayRead || may(job, "alloc-exec"))) return null;

  const task = alloc.Tasks!.includes(name) ? name : alloc.Tasks![0];
  const query = url`namespace=${job.Namespace}&task=${task}&type=${stream}&offset=${tailBytes}`;
  const stored = url`/v1/history/logs/${job.ID}?alloc=${alloc.ID}&` + query;
  const path = job.Expires ? stored : url`/v1/client/fs/logs/${alloc.ID}?plain=true&origin=end&` + query;
  const selection = job.Expires ? "" : shell`--alloc ${short(alloc.ID)} --task=${task} `;
  return (
    <Card
      title="Logs"
      aside={
        <>
          <Select
            label="Allocation"
            value={alloc.ID}
            set={setID}
            options={allocs.map((a) => [a.ID, `${short(a.ID)} (${a.Status})`])}
          />
          {alloc.Tasks!.length > 1 && <Select label="Task" value={task} set={setName} options={alloc.Tasks!} />}
          {mayRead && <Select label="Stream" value={stream} set={setStream} options={["stdout", "stderr"]} />}
          {may(job, "alloc-exec") && alloc.Status === "running" && (
            // Not a Link: the terminal's page has its own content security policy.
            <a className="button" href={url`/ui/terminal/${alloc.ID}?task=${task}`}>
              Open a terminal
            </a>
          )}
        </>
      }
    >
      {id && id !== alloc.ID && <p className="notice warn">Allocation {short(id)} is not among those listed above.</p>}
      {mayRead && (
        <>
          <Log key={path} path={path} stored={stored} follow={!alloc.Ended} />
          <Command>{shell`rxvision job logs --namespace ${job.Namespace} ` + selection + operands(job.ID)}</Command>
        </>
      )}
    </Card>
  );
}
