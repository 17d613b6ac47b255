// The files of a run. A task wrote them, so each is shown only as text or as a bitmap.
import { useMutation, useQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { request, save, type Schema, url, useRead } from "../api";
import { bytes, number, operands, shell } from "../format";
import { Ago, Card, type Column, Command, Empty, Load, Pager, Problem, Select, Table } from "../parts";
import { useParam } from "../router";

type Entry = Schema["apitype.RunFile"];

const pageSize = 15;
const refreshInterval = 10_000; // milliseconds
const maxText = 256 << 10; // bytes
const maxPicture = 32 << 20;
const maxDownload = 256 << 20;

// SVG is missing on purpose: opened in a tab of its own, its blob would be a page of our origin.
const bitmap = /\.(png|jpe?g|gif|webp|bmp|avif)$/i;

function Picture({ data, name }: { data: ArrayBuffer; name: string }) {
  const [address, setAddress] = useState<string>();
  const [broken, setBroken] = useState(false);
  useEffect(() => {
    const created = URL.createObjectURL(new Blob([data], { type: "image/png" })); // browsers detect the other bitmaps
    setAddress(created);
    setBroken(false);
    return () => URL.revokeObjectURL(created);
  }, [data]);
  if (broken) return <Empty>This file is not a valid picture.</Empty>;
  return <img className="preview" src={address} alt={name} onError={() => setBroken(true)} />;
}

function Text({ data, size }: { data: ArrayBuffer; size: number }) {
  if (new Uint8Array(data).includes(0)) return <Empty>This file is neither text nor a small picture.</Empty>;
  return (
    <>
      <pre className="output" tabIndex={0}>
        {new TextDecoder().decode(data) || <span className="muted">The file is empty.</span>}
      </pre>
      {size > maxText && <p className="muted">These are the first {bytes(maxText)}.</p>}
    </>
  );
}

function Preview({ path, file }: { path: string; file: Entry }) {
  const isPicture = bitmap.test(file.Name) && file.Size <= maxPicture;
  const content = useQuery({
    queryKey: [path, file.Size, file.Modified],
    queryFn: async ({ signal }) =>
      (await request(`${path}&limit=${isPicture ? maxPicture : maxText}`, { signal })).arrayBuffer(),
    placeholderData: (previous) => previous,
    meta: { topics: [] },
    gcTime: 0,
  });
  const download = useMutation({ mutationFn: () => save(`${path}&limit=${maxDownload}`, file.Name) });
  return (
    <div className="stack">
      <div className="row spread">
        <b>{file.Name}</b>
        {file.Size <= maxDownload && (
          <button disabled={download.isPending} onClick={() => download.mutate()}>
            Download {bytes(file.Size)}
          </button>
        )}
      </div>
      <Problem error={download.error} />
      <Load from={content}>
        {(data) => (isPicture ? <Picture data={data} name={file.Name} /> : <Text data={data} size={file.Size} />)}
      </Load>
    </div>
  );
}

export function Files({ job }: { job: Schema["console.Job"] }) {
  const [item, setItem] = useParam("item");
  const [folder, setFolder] = useParam("folder");
  const [name, setName] = useParam("file");
  const [offset, setOffset] = useState(0);
  const route = (kind: string, path: string) =>
    url`/v1/runs/${kind}/${job.ID}?namespace=${job.Namespace}&item=${item}&path=${path}`;
  const list = useRead<Schema["apitype.RunFolder"]>(route("files", folder), [], refreshInterval);
  useEffect(() => void list.refetch({ cancelRefetch: false }), [job.State]);

  const parents = folder.split("/").filter(Boolean);
  const inFolder = (entry: string) => [...parents, entry].join("/");
  function open(path: string) {
    setFolder(path);
    setName("");
    setOffset(0);
  }
  const entry = (f: Entry) =>
    f.Link ? (
      <span className="muted">{f.Name} (a link)</span>
    ) : (
      <button className="entry" onClick={() => (f.Dir ? open(inFolder(f.Name)) : setName(f.Name))}>
        {f.Name + (f.Dir ? "/" : "")}
      </button>
    );
  const columns: Column<Entry>[] = [
    ["Name", entry],
    ["Size", (f) => !f.Dir && !f.Link && bytes(f.Size), "number tight"],
    ["Changed", (f) => <Ago time={new Date(f.Modified).getTime()} />, "wide number tight"], // NaN if out of range
  ];

  const items = list.data?.Items ?? [];
  const files = list.data?.Files ?? [];
  const file = files.find((f) => f.Name === name && !f.Dir && !f.Link);
  const picked = file ? inFolder(name) : folder;
  return (
    <Card
      title="Files"
      aside={
        <>
          {items.length > 1 && <Select label="Item" value={item || items[0]} set={setItem} options={items} />}
          <Pager offset={offset} size={pageSize} total={files.length} set={(n) => setOffset(+n)} />
        </>
      }
    >
      {folder && (
        <div className="row">
          {["All files", ...parents].map((parent, i) => (
            <button key={i} className="entry" onClick={() => open(parents.slice(0, i).join("/"))}>
              {parent} /
            </button>
          ))}
        </div>
      )}
      <Load from={list}>
        {({ Live, Omitted }) => (
          <div className="columns files">
            <div>
              <Table
                rows={files.slice(offset, offset + pageSize)}
                columns={columns}
                id={(f) => f.Name}
                empty={<Empty>There are no files here.</Empty>}
              />
              {Omitted > 0 && <p className="muted">At least {number(Omitted)} more entries are not listed.</p>}
            </div>
            {file && <Preview key={item + picked} path={`${route("file", picked)}&stored=${!Live}`} file={file} />}
          </div>
        )}
      </Load>
      <Command>
        {shell`rxvision job download --namespace ${job.Namespace} ` +
          operands(job.ID, ...(picked ? [`./${picked}`] : []))}
      </Command>
    </Card>
  );
}
