package unprivileged

import (
	"context"
	"io"
	"net/http"
	"strings"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/agent/unprivileged/data"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// BucketOpener is the type of download.OpenBucket.
type BucketOpener func(cluster.Location, map[string]string, *http.Transport, func()) (data.Source, error)

func offerData(a *agent, openBucket BucketOpener) {
	helper.ListData.Handle(a.Conn, func(ctx context.Context, in helper.DataSource) (out helper.DataVersion, err error) {
		defer in.Close()
		v := &data.Version{Label: in.Label, Notice: a.notice, Link: a.link}
		if v.Source, err = openSource(a, in, openBucket); err != nil {
			return out, permanent(err)
		}
		if out.Pinned, err = v.List(ctx, optionalFile(in.Attached, 0)); err != nil {
			return out, err
		}
		out.Digest = v.Digest()
		offerVersion(a, v)
		return out, nil
	})
}

func openSource(a *agent, in helper.DataSource, openBucket BucketOpener) (data.Source, error) {
	l, err := cluster.ParseLocation(in.Location)
	switch {
	case err != nil:
		return nil, err
	case l.Kind == cluster.LocationS3:
		return openBucket(l, in.Env, a.Transport(), a.progress)
	}
	return data.Stored(a, in.Location, in.Path), nil
}

func offerVersion(a *agent, v *data.Version) {
	helper.CheckData.Handle(a.Conn, func(ctx context.Context, all bool) (helper.None, error) {
		return helper.None{}, v.Check(ctx, all)
	})
	helper.PlanData.Handle(a.Conn, func(ctx context.Context, in helper.Attached) (size helper.DataSize, err error) {
		size.Total, size.Unwritten, err = v.Plan(ctx, taskfs.FromFile(in.Files[0]), optionalFile(in, 1))
		return size, err
	})
	helper.FetchData.Handle(a.Conn, func(ctx context.Context, in helper.Attached) (helper.None, error) {
		defer in.Close()
		return helper.None{}, v.Fetch(ctx, in.Files[0])
	})
	helper.WritePin.Handle(a.Conn, func(_ context.Context, in helper.Attached) (helper.None, error) {
		defer in.Close()
		return helper.None{}, v.WritePin(in.Files[0])
	})
}

// optionalFile returns an attached file, or an empty reader.
func optionalFile(in helper.Attached, i int) io.Reader {
	if i < len(in.Files) {
		return in.Files[i]
	}
	return strings.NewReader("")
}

// link implements data.Version.Link.
func (a *agent) link(ctx context.Context, paths []string) (failed []string, _ error) {
	result, err := helper.LinkFiles.Call(ctx, a.Conn, helper.Attached{Data: []byte(strings.Join(paths, "\x00"))})
	return strings.FieldsFunc(string(result.Data), func(r rune) bool { return r == 0 }), err
}
