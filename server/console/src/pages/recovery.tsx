import { APIError, type Schema, useRead } from "../api";
import { bytes, duration, number } from "../format";
import { Ago, Card, Command, Empty, Facts, Load, Page, Table } from "../parts";

function Data({ status: s }: { status: Schema["recovery.Status"] }) {
  const rows = Object.entries({
    PostgreSQL: s.Postgres,
    "MLflow's aliases": s.MLflow,
    "MLflow's artifacts": s.Artifacts,
    Checkpoints: s.Checkpoints,
    "Online features": s.Features,
  }).flatMap(([part, lines]) => [lines ?? []].flat().map((text) => ({ part, text })));
  return (
    <Card title="Databases and files">
      <Table
        rows={rows}
        empty={<Empty>The backup has no database, MLflow, checkpoints or features to report.</Empty>}
        columns={[
          ["Part", (row) => <b>{row.part}</b>, "tight"],
          ["State", (row) => row.text],
        ]}
      />
    </Card>
  );
}

const Status = ({ status: s }: { status: Schema["recovery.Status"] }) => (
  <>
    {s.Problems?.map((text) => (
      <p key={text} className="notice bad">
        {text}
      </p>
    ))}
    <Card title="If the active site were lost now">
      {s.Missing?.length ? (
        <>
          <p>These would be lost:</p>
          <ul className="reasons">
            {s.Missing.map((text) => (
              <li key={text}>{text}</li>
            ))}
          </ul>
        </>
      ) : (
        <p className="notice good">
          {s.Standby ? "This standby has everything that has reached the backup." : "Nothing would be lost."}
        </p>
      )}
    </Card>
    <div className="columns">
      <Card title="Backup">
        <Facts
          of={{
            Lag: duration(s.Lag.Seconds),
            "Not yet stored": !s.Standby && `${number(s.Lag.Entries)} changes, ${bytes(s.Lag.Bytes)}`,
            Writes: !s.Standby && (s.Sync ? "wait for the backup" : "do not wait for the backup"),
            "Shipped by": s.Shipper,
            "Oldest restore point": s.Oldest && <Ago time={s.Oldest} />,
            "Last written": s.Written && <Ago time={s.Written} />,
            "Verified at index": s.Verified ? number(s.Verified) : "",
          }}
        />
        <Command>rxvision recovery status</Command>
      </Card>
      <Card title="Sites">
        <Facts
          of={{
            "This site": s.Site,
            Server: s.Server,
            Role: s.Standby ? "standby" : s.Joining ? "joining" : "active",
            "Active site": s.Epoch.Site,
            Epoch: s.Epoch.Number,
            Fencing: s.Epoch.Lease ? "strict" : "manual",
            Index: number(s.Index),
          }}
        />
        {!s.Standby && (
          <p className="muted">
            A standby only reads the backup, so this site cannot see it. Open this page on the standby for its lag.
          </p>
        )}
      </Card>
    </div>
    <Data status={s} />
    <Card title="Last drill">
      <p>{s.Drill || "none"}</p>
      <Command>rxvision recovery drill</Command>
    </Card>
  </>
);

export function Recovery() {
  const status = useRead<Schema["recovery.Status"]>("/v1/operator/recovery", [], 5000);
  const none = status.error instanceof APIError && status.error.status === 400;
  return (
    <Page title="Recovery">
      {none ? (
        <div className="card">
          <Empty command="rxvision server init --backup URL">
            This region keeps no backup, so everything would be lost with its site. To keep one, run this on a server:
          </Empty>
        </div>
      ) : (
        <Load from={status}>{(found) => <Status status={found} />}</Load>
      )}
    </Page>
  );
}
