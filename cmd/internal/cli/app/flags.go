package app

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// badFlag replaces the standard library's parse errors with a description of the accepted values.
func badFlag(_ *cobra.Command, err error) error {
	var bad *pflag.InvalidValueError
	if !errors.As(err, &bad) {
		return err
	}
	takes := ""
	switch bad.GetFlag().Value.Type() {
	case "bool":
		takes = "true or false"
	case "duration":
		takes = "a duration with a unit, such as 90s or 5m"
	case "int", "uint32", "uint64":
		takes = "a non-negative integer"
	default:
		return err // Gabion's own flag types already explain themselves
	}
	return fmt.Errorf("invalid argument %.60q for \"--%s\" flag: must be %s", bad.GetValue(), bad.GetFlag().Name, takes)
}

// choice is a flag that takes one of a few words.
type choice struct {
	value   *string
	allowed []string
}

// NewChoice sets *value to the first word, which is the default.
func NewChoice(value *string, allowed ...string) pflag.Value {
	*value = allowed[0]
	return &choice{value, allowed}
}

// NewOptionalChoice leaves *value empty until one of the words is given.
func NewOptionalChoice(value *string, allowed ...string) pflag.Value { return &choice{value, allowed} }

func (c *choice) String() string { return *c.value }

func (c *choice) Type() string { return strings.Join(c.allowed, "|") }

func (c *choice) Set(s string) error {
	if !slices.Contains(c.allowed, s) {
		return fmt.Errorf("must be %s", strings.Join(c.allowed, " or "))
	}
	*c.value = s
	return nil
}

// SizeFlag is a size in bytes, with an optional unit.
type SizeFlag struct{ Size *int64 }

func (f SizeFlag) Type() string { return "SIZE" }

func (f SizeFlag) String() string {
	if *f.Size == 0 {
		return ""
	}
	return block.FormatSize(*f.Size)
}

func (f SizeFlag) Set(s string) error {
	n, err := units.ParseSize(s)
	if err == nil {
		*f.Size = n
	}
	return err
}

// VolumeSizeFlag is a SizeFlag that accepts only valid volume sizes.
type VolumeSizeFlag struct{ SizeFlag }

// Set rounds a size with a unit up to block.SizeQuantum, so that 500M is valid. A plain number of
// bytes is taken exactly.
func (f VolumeSizeFlag) Set(s string) error {
	n, err := units.ParseSize(s)
	if err != nil {
		return err
	}
	if _, exact := units.ParseBytes(s); !exact && n > 0 && n <= block.MaxVolumeSize {
		n = (n + block.SizeQuantum - 1) / block.SizeQuantum * block.SizeQuantum
	}
	if err := block.ValidateSize(n); err != nil {
		return errors.New(strings.TrimPrefix(strings.TrimPrefix(err.Error(), block.ErrInvalid.Error()+": "), block.ErrTooLarge.Error()+": "))
	}
	*f.Size = n
	return nil
}

// The minimum is the time that requests wait if a server exits while its device is being resized.
const (
	defaultOutageLimit = 24 * time.Hour
	minOutageLimit     = 10 * time.Second
)

// AddOutageLimitFlag adds --outage-limit and sets *limit to its default.
func AddOutageLimitFlag(f *pflag.FlagSet, limit *time.Duration) {
	*limit = defaultOutageLimit
	f.Var(outageFlag{limit}, "outage-limit", "how long a device's requests wait for a server before they fail with an I/O error;\n"+
		"applies only to new devices")
}

type outageFlag struct{ limit *time.Duration }

func (f outageFlag) Type() string { return "DURATION" }

func (f outageFlag) String() string { return f.limit.String() }

func (f outageFlag) Set(s string) error {
	d, err := time.ParseDuration(s)
	if err != nil || d < minOutageLimit || d%time.Second != 0 {
		return fmt.Errorf("must be whole seconds, %v or more, such as 90s or 24h", minOutageLimit)
	}
	*f.limit = d
	return nil
}

// LifetimeFlag is a positive duration, which may also be a number of days.
type LifetimeFlag struct{ Lifetime *time.Duration }

func (f LifetimeFlag) Type() string { return "DURATION" }

func (f LifetimeFlag) String() string {
	return Choose(*f.Lifetime == 0, "", units.FormatDuration(*f.Lifetime))
}

func (f LifetimeFlag) Set(s string) error {
	d, ok := units.ParseDuration(s)
	if !ok || d == 0 {
		return errors.New("must be a positive duration with a unit, such as 30m, 12h or 90d")
	}
	*f.Lifetime = d
	return nil
}

// NameFlag refuses empty text, so that an unset shell variable cannot turn a filter off.
type NameFlag struct{ Name *string }

func (f NameFlag) Type() string { return "NAME" }

func (f NameFlag) String() string { return *f.Name }

func (f NameFlag) Set(s string) error {
	if s == "" {
		return errors.New("must not be empty")
	}
	*f.Name = s
	return nil
}

const autoType = "auto"

// DiskTypeFlag is the name of a disk type, or "auto", which it stores as "".
type DiskTypeFlag struct{ Name *string }

func (f DiskTypeFlag) Type() string { return "NAME" }

func (f DiskTypeFlag) String() string { return *f.Name }

func (f DiskTypeFlag) Set(s string) error {
	if s == autoType {
		*f.Name = ""
		return nil
	}
	if err := metapb.ValidateDiskType(s); err != nil {
		return errors.New(strings.TrimPrefix(err.Error(), block.ErrInvalid.Error()+": "))
	}
	*f.Name = s
	return nil
}

// TargetFlags say where backups are stored.
type TargetFlags struct{ backup.Target }

// AddTargetFlags adds --target and the flags for reaching it.
func AddTargetFlags(cmd *cobra.Command) *TargetFlags {
	t, f := new(TargetFlags), cmd.Flags()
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

// Check validates the flags and any backup ids, without I/O.
func (t *TargetFlags) Check(ids ...string) error {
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

// Open is check, and then opens the existing repository.
func (t *TargetFlags) Open(ctx context.Context, ids ...string) (*backup.Repository, error) {
	if err := t.Check(ids...); err != nil {
		return nil, err
	}
	return backup.Open(ctx, t.Target)
}
