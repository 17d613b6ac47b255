import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { read, type Schema, url } from "../api";
import { number } from "../format";
import { Badge, Card, Empty, Facts, Load, Meter, Page, Pager, Table } from "../parts";
import { Link, useParam } from "../router";

const pageSize = 24;

function Limit({ line }: { line: Schema["cluster.QuotaLine"] }) {
  const amount = (n: number) => number(line.Whole ? n / 1000 : n, 2);
  const borrowed = Math.max(0, line.Used - line.Limit);
  return (
    <li>
      <span>{line.Name}</span>
      <span>
        {borrowed > 0 && <Badge state="idle">borrows {amount(borrowed)}</Badge>} {amount(line.Used)} of{" "}
        {amount(line.Limit)}
      </span>
      <Meter
        parts={[
          ["used", line.Used - borrowed],
          ["idle", borrowed],
        ]}
        of={Math.max(line.Limit, line.Used)}
      />
    </li>
  );
}

function Tenant({ tenant: t }: { tenant: Schema["console.Tenant"] }) {
  const hours = t.UsedHours + t.IdleHours + t.UnmeasuredHours;
  return (
    <Card title={t.Name} aside={<Link to={url`/ui/jobs?q=@${t.Name}`}>Jobs</Link>}>
      {t.Description && <p className="muted">{t.Description}</p>}
      <Facts
        of={{
          Allocations: number(t.Allocs),
          GPUs: number(t.GPUs, 2),
          Quota: t.Quota || "none",
          "Shares with": t.Cohort,
        }}
      />
      <ul className="classes">
        {t.Limits?.map((line) => (
          <Limit key={line.Name} line={line} />
        ))}
        <li>
          <span>GPU hours this month</span>
          <span>{number(hours, 2)}</span>
          <Meter
            parts={[
              ["used", t.UsedHours],
              ["idle", t.IdleHours],
              ["ended", t.UnmeasuredHours],
            ]}
            of={hours}
          />
        </li>
      </ul>
      <ul className="row legend">
        <li>
          <i className="swatch used" /> used <b>{number(t.UsedHours, 2)}</b>
        </li>
        <li>
          <i className="swatch idle" /> idle <b>{number(t.IdleHours, 2)}</b>
        </li>
        <li>
          <i className="swatch ended" /> not measured <b>{number(t.UnmeasuredHours, 2)}</b>
        </li>
      </ul>
      <Table
        rows={t.Use}
        columns={[
          ["Person", (u) => u.Person],
          ["Key", (u) => u.Key],
          ["GPU hours", (u) => number(u.GPUHours, 2), "number"],
          ["Requests", (u) => number(u.Requests), "number"],
        ]}
      />
    </Card>
  );
}

export function Tenants() {
  const [text, setText] = useParam("q");
  const [offset, setOffset] = useParam("offset", "0");
  const page = useQuery({
    ...read<Schema["console.PageTenant"]>(
      url`/v1/console/tenants?q=${text}&offset=${offset}&limit=${pageSize}`,
      ["tenants", "allocations"],
      30_000,
    ),
    placeholderData: keepPreviousData,
  });
  return (
    <Page
      title="Tenants"
      actions={
        <>
          <input
            type="search"
            aria-label="Filter tenants"
            placeholder="Filter tenants"
            maxLength={80}
            value={text}
            onChange={(event) => {
              setText(event.target.value);
              setOffset("0");
            }}
          />
          <Pager offset={+offset} size={pageSize} total={page.data?.Total ?? 0} set={setOffset} />
        </>
      }
    >
      <Load from={page}>
        {({ Rows, Total }) => (
          <div className="columns even">
            {Rows?.map((tenant) => (
              <Tenant key={tenant.Name} tenant={tenant} />
            ))}
            {!Total && text && (
              <div className="card">
                <Empty>No tenants match.</Empty>
              </div>
            )}
            {Total <= 1 && !text && (
              <div className="card">
                <Empty command="rxvision team add NAME --gpus 4">
                  A tenant is a namespace, usually with a quota. To add one:
                </Empty>
              </div>
            )}
          </div>
        )}
      </Load>
    </Page>
  );
}
