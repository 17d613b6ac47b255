// The progress that a job's tasks report.
import type { Schema } from "../api";
import { duration, number, sum } from "../format";
import { Card, Facts, Meter } from "../parts";

export function Progress({ job }: { job: Schema["console.Job"] }) {
  // Unfinished allocations come first, and then the newest.
  const allocs = job.Allocs ?? [];
  const reports = allocs
    .filter((a) => a.Progress && a === allocs.find((other) => other.Name === a.Name))
    .map((a) => ({ ...a.Progress!, rate: a.Ended ? 0 : a.Progress!.PerHour / 3600 }));
  if (!reports.length) return null;

  const workers = job.Groups?.filter((g) => g.Batch).length ?? 0;
  const [done, failed, rate] = (["Done", "Failed", "rate"] as const).map((key) => sum(reports.map((r) => r[key])));
  const total = reports.every((r) => r.Total >= r.Done) ? sum(reports.map((r) => r.Total)) : 0;
  const left = total && Math.max(...reports.map((r) => (r.Done === r.Total ? 0 : (r.Total - r.Done) / r.rate)));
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
          [workers ? "Inputs" : "Done"]: total ? `${number(done)} of ${number(total)}` : number(done),
          Failed: number(failed),
          Rate: rate > 0 && (rate < 1 ? `${number(rate * 3600)}/h` : `${number(rate, 1)}/s`),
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
