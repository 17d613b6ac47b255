// The results of a batch job: a row for each group, such as an item of a sweep.
import { useMutation } from "@tanstack/react-query";
import { may, save, type Schema, url, useRead } from "../api";
import { bytes } from "../format";
import { Badge, Card, type Column, Problem, Table } from "../parts";

type Item = Schema["apitype.JobItem"];

const maxMetrics = 6;
const refreshInterval = 10_000; // milliseconds; files and metrics change without an event

const namesIn = (maps: (Record<string, string> | null)[]) =>
  [...new Set(maps.flatMap((map) => Object.keys(map ?? {})))].sort();

// A task can name a metric "__proto__".
const valueOf = (map: Record<string, string> | null, name: string) => map && Object.hasOwn(map, name) && map[name];

export function Items({ job }: { job: Schema["console.Job"] }) {
  const path = url`/v1/job/${job.ID}/items?namespace=${job.Namespace}&metrics=true`;
  const { data } = useRead<Schema["apitype.JobItems"]>(path, ["allocations"], refreshInterval);
  const download = useMutation({
    mutationFn: ([checkpoint, name]: [string, string]) =>
      save(url`/v1/checkpoint/${checkpoint}/archive?namespace=${job.Namespace}`, `${name}.tar`),
  });
  const items = data?.Items ?? [];
  if (items.length < 2 && !items[0]?.Files) return null;

  const files = (item: Item) =>
    item.Files?.map(({ Checkpoint, Bytes }) => (
      <button
        key={Checkpoint}
        disabled={download.isPending || !may(job, "read-fs")}
        onClick={() => download.mutate([Checkpoint, `${job.ID}-${item.Group}`])}
      >
        {download.isPending && download.variables[0] === Checkpoint ? "Downloading" : "Download"} {bytes(Bytes)}
      </button>
    ));
  const columns: Column<Item>[] = [
    ["Group", (item) => item.Group],
    ...namesIn(items.map((item) => item.Values)).map((name): Column<Item> => [
      name,
      (item) => valueOf(item.Values, name),
    ]),
    ["Status", (item) => <Badge state={item.ExitCode ? `${item.Status} (${item.ExitCode})` : item.Status} />],
    ...namesIn(items.map((item) => item.Metrics))
      .slice(0, maxMetrics)
      .map((name): Column<Item> => [`Last ${name}`, (item) => valueOf(item.Metrics, name), "wide number"]),
    ["Files", files, "number"],
  ];
  return (
    <Card title="Results">
      <Table rows={items} columns={columns} id={(item) => item.Group} />
      {data?.Warning && <p className="muted">Warning: {data.Warning}.</p>}
      <Problem error={download.error} />
    </Card>
  );
}
