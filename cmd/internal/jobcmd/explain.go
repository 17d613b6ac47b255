package jobcmd

import (
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/server/jobspec"
)

func newJobExplain() *cobra.Command {
	var (
		c         connect.Flags
		namespace string
	)
	cmd := &cobra.Command{
		Use:   "explain JOB",
		Short: "Explain why a job is waiting or failing",
		Long: `Shows the job's queue position, the resources it is waiting for, the jobs that hold
those resources, and when it can start. For a task that fails, it shows its events and last log lines.`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			client, err := c.ClientIn(namespace)
			if err != nil {
				return err
			}
			x, err := client.Explain(cmd.Context(), c.Namespace(namespace), args[0])
			if err != nil {
				return err
			}
			out := cmd.OutOrStdout()
			if c.JSON {
				out = io.Discard
			}
			if err := explain.Write(out, x, false); err != nil {
				return err
			}
			allocs, err := client.JobAllocations(cmd.Context(), args[0])
			if err != nil {
				fmt.Fprintln(cmd.ErrOrStderr(), "warning: the job's tasks cannot be checked:", err)
			}
			if len(allocs) > 0 {
				explain.PrintWaits(out, allocs, explain.ReadReports(cmd.Context(), client, args[0], 0))
			}
			failures := explain.NewFailureLog(out)
			failures.Report(cmd.Context(), client, explain.Unresolved(allocs))
			if !c.JSON {
				return nil
			}
			return cli.PrintJSON(cmd.OutOrStdout(), struct {
				*cluster.Explanation
				Failures []*explain.TaskFailure `json:",omitempty"`
			}{x, failures.Found})
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	return cmd
}

func newJobWhatIf() *cobra.Command {
	var (
		c         connect.Flags
		namespace string
		priority  int
		vars      []string
		varFiles  []string
	)
	cmd := &cobra.Command{
		Use:   "what-if FILE",
		Short: "Preview a job's placements and preemptions without registering it",
		Long: `Shows where each of the job's allocations would be placed, which allocations would be
preempted, and which would have to wait and why. The job is not registered.

FILE is parsed as in "rxvision job run". Use - to read from standard input.`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			client, err := c.Client()
			if err != nil {
				return err
			}
			src, err := readJobFile(args[0])
			if err != nil {
				return err
			}
			job, err := jobspec.ParseContext(cmd.Context(), args[0], src, jobspec.ParseOptions{
				Vars: vars, VarFiles: varFiles, Env: os.Environ(), AllowFS: true,
			})
			if err != nil {
				return err
			}
			if priority != 0 {
				job.Priority = &priority
			}
			x, err := client.WhatIf(cmd.Context(), c.Namespace(namespace), job)
			if err != nil {
				return err
			}
			if x.Warnings != "" {
				fmt.Fprintln(cmd.ErrOrStderr(), x.Warnings)
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), x)
			}
			return explain.Write(cmd.OutOrStdout(), x.Explanation, true)
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	cmd.Flags().IntVar(&priority, "priority", 0, "priority to simulate (default: the priority in the job file)")
	cmd.Flags().StringArrayVar(&vars, "var", nil, "job file variable, as NAME=VALUE; repeatable")
	cmd.Flags().StringArrayVar(&varFiles, "var-file", nil, "file of values for the job file's variables; repeatable")
	return cmd
}
