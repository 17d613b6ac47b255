// Package unprivileged holds the code that reads a tenant's files and servers on a node. This folder runs only in child
// processes without privileges, and the agent imports none of it. Packages helper and artifact start those processes.
package unprivileged

import (
	"context"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"os"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/agent/unprivileged/imagefile"
	"github.com/rxvision/rxvision/agent/unprivileged/index"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/proc"
)

// Main runs and exits if the agent has started this process as a helper. Otherwise it returns immediately. A program
// with an agent must call it, and download.Main, right after proc.Main. A test that reads no bucket passes nil, and
// thus links no cloud's SDK.
func Main(openBucket BucketOpener) {
	if len(os.Args) < 2 || os.Args[1] != helper.Arg {
		return
	}
	if err := serve(openBucket); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(0)
}

// serve answers the agent's calls until the connection ends.
func serve(openBucket BucketOpener) error {
	// These files are out of reach afterward.
	boot, err := checkpoint.BootID()
	if err != nil {
		return err
	}
	if os.Getenv(helper.NetworkVariable) != "" {
		_, _ = x509.SystemCertPool() // a connection that needs them reports the error
	}
	socket, err := proc.EnterChild()
	if err != nil {
		return err
	}

	a := &agent{Conn: helper.NewConn(socket)}
	offerWorkDir(a, boot)
	offerModelCopy(a)
	offerData(a, openBucket)
	helper.ParseAnnouncement.Handle(a.Conn, func(_ context.Context, in helper.Attached) (cluster.Checkpoint, error) {
		return parseAnnouncement(in.Data)
	})
	helper.ServeIndex.Handle(a.Conn, func(_ context.Context, in helper.Index) (helper.None, error) {
		defer in.Close()
		listener, err := net.FileListener(in.Files[0])
		if err != nil {
			return helper.None{}, err
		}
		return helper.None{}, index.Start(listener, in.URL, in.Secret, a.Transport())
	})
	helper.RenameImage.Handle(a.Conn, func(_ context.Context, in helper.ImageArchive) (helper.None, error) {
		defer in.Close()
		archive := io.NewSectionReader(in.Files[0], 0, helper.MaxImageBytes)
		return helper.None{}, imagefile.Rename(progressWriter{in.Files[1], a}, archive, in.Wanted, in.Name)
	})
	a.Serve()
	return nil
}
