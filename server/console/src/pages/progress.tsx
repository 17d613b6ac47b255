// The progress of `rxvision batch`. Each worker logs it every few seconds; see report in worker/offline.
import { useQueries } from "@tanstack/react-query";
import { may, request, type Schema, url } from "../api";
import { duration, number, sum } from "../format";
import { Card, Facts, Meter } from "../parts";

type Job = Schema["console.Job"];
type Alloc = Schema["console.Alloc"];

/** A worker's inputs. The total is missing until it has counted them. */
type Report = { done: number; total?: number; failed: number; rate: number };

const refreshInterval = 5000; // milliseconds
const tailBytes = 8000;
const working = /^(\d+)(?: of (\d+))? inputs, (\d+) failed, ([\d.]+)\/s/;
const finished = /^finished (\d+) inputs in .* (\d+) failed$/;

function lastReport(log: string): Report | null {
  for (const line of log.split("\n").reverse()) {
    const end = finished.exec(line);
    if (end) return { done: +end[1], total: +end[1], failed: +end[2], rate: 0 };
    const now = working.exec(line);
    if (now) return { done: +now[1], total: now[2] ? +now[2] : undefined, failed: +now[3], rate: +now[4] };
  }
  return null;
}

async function readReport(job: Job, alloc: Alloc, signal: AbortSignal): Promise<Report | null> {
  const query = url`namespace=${job.Namespace}&task=${alloc.Tasks![0]}&type=stdout&offset=${tailBytes}`;
  const path = job.Expires
    ? url`/v1/history/logs/${job.ID}?alloc=${alloc.ID}&`
    : url`/v1/client/fs/logs/${alloc.ID}?plain=true&origin=end&`;
  const response = await request(path + query, { signal });
  const report = lastReport(await response.text());
  return report && alloc.Ended ? { ...report, rate: 0 } : report;
}

export function Progress({ job }: { job: Job }) {
  // Unfinished allocations come first, and then the newest.
  const allocs = may(job, "read-logs", "read-fs") ? (job.Allocs ?? []) : [];
  const newest = allocs.filter((a) => a.Started && a === allocs.find((other) => other.Name === a.Name));
  const reports = useQueries({
    queries: newest.map((alloc) => ({
      queryKey: ["progress", alloc.ID, alloc.Ended],
      queryFn: ({ signal }: { signal: AbortSignal }) => readReport(job, alloc, signal),
      meta: { topics: [] },
      refetchInterval: alloc.Ended ? undefined : refreshInterval,
    })),
  }).flatMap(({ data }) => data ?? []);
  if (!reports.length) return null;

  const workers = job.Groups!.filter((g) => g.Batch).length;
  const [done, failed, rate] = (["done", "failed", "rate"] as const).map((key) => sum(reports.map((r) => r[key])));
  const total = reports.every((r) => r.total !== undefined) ? sum(reports.map((r) => r.total!)) : 0;
  const left = Math.max(...reports.map((r) => (r.done === r.total ? 0 : (r.total! - r.done) / r.rate)));
  return (
    <Card title="Progress">
      {total > 0 && (
        <Meter
          parts={[
            ["used", done - failed],
            ["broken", failed],
          ]}
          of={total}
        />
      )}
      <Facts
        of={{
          Inputs: total ? `${number(done)} of ${number(total)}` : number(done),
          Failed: number(failed),
          Rate: rate > 0 && `${number(rate, 1)}/s`,
          "Time left": left > 0 && Number.isFinite(left) && duration(left),
        }}
      />
      {reports.length < workers && (
        <p className="muted">
          These figures cover {reports.length} of {workers} workers. The others have not reported, or are on another
          page of allocations.
        </p>
      )}
    </Card>
  );
}
