package main

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/config"
)

// newBackupDir returns the hidden command "p2pd backup-dir", which p2pctl runs for the backup timer. The command prints
// the value of backup.dir, without a newline.
func newBackupDir(stdout io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:    "backup-dir",
		Short:  "Print the directory for scheduled backups",
		Args:   cobra.NoArgs,
		Hidden: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			dir, err := config.BackupDir(config.FromProcess().FromFlags(cmd.Flags()))
			if err != nil {
				return err
			}
			_, err = io.WriteString(stdout, dir)
			return err
		},
	}

	config.AddFlags(cmd.Flags())
	return cmd
}
