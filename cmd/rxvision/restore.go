//go:build !laptop

package main

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/firstboot"
)

func newServerRestore() *cobra.Command {
	var (
		s   setupFlags
		o   firstboot.RestoreOptions
		yes bool
	)
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Bring a region back on this host, from its recovery file and its backup",
		Long: `Starts a server and a gateway with the region's jobs, models, checkpoints, tokens and nodes. FILE is
the recovery file from "rxvision server init --backup". The backup goes on, and the file stays valid.

If the old site is alive, the command asks first. Its servers stop acting once they reach the backup.
With --standby, this host only follows the backup, until you repeat the command without that flag.

Run it as root, after installing the package. It refuses a host whose server has data.`,
		Example: "  rxvision server restore recovery.json\n  rxvision server restore recovery.json --standby --site west",
		Args:    cobra.ExactArgs(1),
	}
	f := cmd.Flags()
	f.StringVar(&o.Address, "advertise", "", advertiseHelp)
	f.StringVar(&o.Backup, "backup", "", "URL of the backup, if it has moved (default: the one in the file)")
	f.StringVar(&o.Blobs, "blobs", "",
		"URL of a new store of models (default: the region's store; for a standby, a directory of this server)")
	f.BoolVar(&o.Standby, "standby", false, "follow the backup, and leave the active site in charge")
	f.StringVar(&o.Site, "site", "", `name of this site (default: that of the old one, or "standby")`)
	f.BoolVar(&o.AcceptLoss, "accept-loss", false, "use the newest verifiable state if the backup is damaged after it")
	f.BoolVar(&yes, "yes", false, "take over even if the old site is alive")
	return s.command(cmd, func(ctx context.Context, cfg firstboot.Config, args []string) error {
		o.File = args[0]
		o.Confirm = func(evidence string) (err error) {
			if !yes && connect.IsInteractive(cmd) {
				yes, err = confirm(ctx, cmd, "The old site is alive: "+evidence+". Take the region from it?")
			}
			if yes {
				return nil
			}
			return cmp.Or(err, fmt.Errorf("the old site is alive: %s. Nothing has changed: stop its servers, "+
				"add --yes to take over anyway, or add --standby to follow it", evidence))
		}
		r, err := firstboot.Restore(ctx, cfg, o)
		if err != nil {
			return err
		}

		out := cmd.OutOrStdout()
		if o.Standby {
			fmt.Fprintf(out, "\nThis standby follows the backup, and serves reads at %s.\n"+
				"If the active site is lost, run this here:\n  rxvision server restore %s\n", r.Login.Address, o.File)
			return nil
		}
		fmt.Fprintf(out, "\nThe last recovered write is index %d. The backup ends at %s.\n",
			r.Position.Index, r.Position.Time.UTC().Format(time.RFC3339))
		if r.LastWrite != "" {
			fmt.Fprintf(out, "The last change, apart from status reports, was %s.\n", r.LastWrite)
		}
		for _, missing := range r.Missing {
			fmt.Fprintln(out, "warning:", missing)
		}
		return printRegion(ctx, out, cfg, r.Result)
	})
}
