package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"syscall"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/server/ownership"
	"github.com/rxvision/rxvision/server/setupsync"
)

func (a *active) newSyncer() *setupsync.Syncer {
	conf := setupsync.Config{
		ID: a.store.ID(), Name: a.conf.Name, File: a.conf.SetupFile,
		Received: filepath.Join(a.conf.DataDir, setupsync.ReceivedFile), CheckStore: a.checkStore, Voters: a.voters,
		Ask: func(ctx context.Context, report []byte) ([]byte, error) {
			query, err := json.Marshal(leaderQuery{Setup: report})
			if err != nil {
				return nil, err
			}
			return a.store.Ask(ctx, query)
		},
	}
	if a.shipper != nil {
		conf.CheckBackup = a.checkBackup
	}
	return setupsync.New(conf)
}

// voters implements setupsync.Config.Voters.
func (a *active) voters(ctx context.Context) map[string]bool {
	health, err := a.store.Health(ctx)
	if err != nil {
		return nil
	}
	healthy := map[string]bool{}
	for _, s := range health.Servers {
		if s.Voter {
			healthy[s.ID] = s.Healthy
		}
	}
	return healthy
}

// checkStore implements setupsync.Config.CheckStore.
func (a *active) checkStore(ctx context.Context) (bool, error) {
	if a.blobs == nil {
		return false, nil
	}
	if err := a.claims.CheckWritable(); err != nil {
		return false, err
	}
	owner, err := ownership.Owner(ctx, a.claims)
	return owner != "", err
}

// checkBackup implements setupsync.Config.CheckBackup.
func (a *active) checkBackup(ctx context.Context, setup []byte) error {
	if err := a.bucket.CheckWritable(); err != nil {
		return err
	}
	holds, err := a.shipper.HoldsBucket()
	if err != nil || len(setup) == 0 {
		return err
	}
	if !holds {
		return setupsync.ErrStarting
	}

	stored, err := a.bucket.Get(ctx, setupsync.BackupObject)
	if err != nil && !errors.Is(err, blob.ErrNotFound) {
		return err
	}
	if setupsync.Version(stored) >= setupsync.Version(setup) {
		return nil
	}
	return a.bucket.Put(ctx, setupsync.BackupObject, setup)
}

// storageProblems describes what needs attention in the backup and the store.
func (a *active) storageProblems() []string {
	problems := a.syncer.Problems()
	if a.shipper != nil {
		return append(withAssets(a.shipper.Status(), a.keeper).Problems, problems...)
	}
	if a.conf.Dev {
		return problems
	}
	return append(problems, "this region has no backup: run `rxvision server init --backup URL` on a server")
}

// withAdvice adds the command that repairs a host to the error with which its server has stopped.
func (c *Config) withAdvice(err error) error {
	switch {
	case c.SetupFile == "":
		return err
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return fmt.Errorf("%w; if this host has a new address, run `rxvision server init`", err)
	case errors.Is(err, syscall.EROFS), errors.Is(err, syscall.EACCES):
		return fmt.Errorf("%w; `rxvision server init` lets the service write to the folders in its settings", err)
	}
	return err
}
