package cli

import (
	"context"
	"os"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/process"
)

// targetFlags say where backups are stored.
type targetFlags struct{ backup.Target }

func addTargetFlags(cmd *cobra.Command) *targetFlags {
	t, f := new(targetFlags), cmd.Flags()
	f.StringVar(&t.URL, "target", os.Getenv("GABION_BACKUP_TARGET"),
		"`DIRECTORY` or s3://BUCKET/PREFIX that holds the backups; the environment variable GABION_BACKUP_TARGET sets the default")
	f.Lookup("target").DefValue = "" // the variable may hold a secret by mistake
	f.StringVar(&t.Endpoint, "endpoint", "", "`URL` of the S3 service (default Amazon S3)")
	f.StringVar(&t.Region, "region", "", "`REGION` of the bucket")
	f.StringVar(&t.CAFile, "ca-file", "", "`FILE` with the CA certificates of the S3 service (default the system's)")
	f.StringVar(&t.CredentialsFile, "credentials-file", "", "AWS credentials `FILE` for the bucket (default the AWS_* environment variables)")
	f.StringVar(&t.KeyFile, "key-file", "", "`FILE` with the key that encrypts the backups")
	return t
}

// check validates the flags and any backup ids, without I/O.
func (t *targetFlags) check(ids ...string) error {
	if t.URL == "" {
		return process.Usagef("say where the backups are: add --target DIRECTORY or --target s3://BUCKET/PREFIX")
	}
	if err := t.Validate(); err != nil {
		return process.Usagef("%v", err)
	}
	for _, id := range ids {
		if err := backup.CheckID(id); err != nil {
			return process.Usagef("%v", err)
		}
	}
	return nil
}

// open is check, and then opens the existing repository.
func (t *targetFlags) open(ctx context.Context, ids ...string) (*backup.Repository, error) {
	if err := t.check(ids...); err != nil {
		return nil, err
	}
	return backup.Open(ctx, t.Target)
}
