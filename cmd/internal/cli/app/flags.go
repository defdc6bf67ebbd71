package app

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// badFlag replaces the standard library's parse errors with a description of the accepted values.
func badFlag(cmd *cobra.Command, err error) error {
	if unknown, ok := errors.AsType[*pflag.NotExistError](err); ok {
		return unknownFlag(cmd, unknown)
	}
	var bad *pflag.InvalidValueError
	if !errors.As(err, &bad) {
		return err
	}
	takes := ""
	switch bad.GetFlag().Value.Type() {
	case "bool":
		takes = "true or false"
	case "duration":
		takes = "a duration with a unit, such as 90s, 5m or 1d12h"
	case "int", "uint32", "uint64":
		takes = "a non-negative integer"
	default:
		return err // Gabion's own flag types already explain themselves
	}
	return fmt.Errorf("invalid argument %.60q for \"--%s\" flag: must be %s", bad.GetValue(), bad.GetFlag().Name, takes)
}

// flagValue is a pflag.Value that stores what parse accepts.
type flagValue[T comparable] struct {
	value  *T
	kind   string
	format func(T) string
	parse  func(string) (T, error)
}

// Flag returns a flag whose argument the help calls kind. The help shows no default for zero.
func Flag[T comparable](value *T, kind string, format func(T) string, parse func(string) (T, error)) pflag.Value {
	return flagValue[T]{value, kind, format, parse}
}

func (f flagValue[T]) Type() string { return f.kind }

func (f flagValue[T]) String() string {
	var zero T
	return Choose(*f.value == zero, "", f.format(*f.value))
}

func (f flagValue[T]) Set(s string) error {
	v, err := f.parse(s)
	if err == nil {
		*f.value = v
	}
	return err
}

// NewChoice returns a flag that takes one of a few words. It sets *value to the first, the default.
func NewChoice(value *string, allowed ...string) pflag.Value {
	*value = allowed[0]
	return NewOptionalChoice(value, allowed...)
}

// NewOptionalChoice leaves *value empty until one of the words is given.
func NewOptionalChoice(value *string, allowed ...string) pflag.Value {
	return Flag(value, strings.Join(allowed, "|"), strings.Clone, func(s string) (string, error) {
		if s = strings.ToLower(s); !slices.Contains(allowed, s) {
			return "", fmt.Errorf("must be %s", strings.Join(allowed, " or "))
		}
		return s, nil
	})
}

// IntervalFlag is the period of a recurring task, which 0 turns off.
func IntervalFlag(interval *time.Duration) pflag.Value {
	return Flag(interval, "DURATION", units.FormatDuration, func(s string) (time.Duration, error) {
		if d, ok := units.ParseDuration(s); ok {
			return d, nil
		}
		return 0, errors.New("must be a positive duration with a unit, such as 12h or 7d, or 0 for never")
	})
}

// SizeFlag is a size in bytes, which parse reads.
func SizeFlag(size *int64, parse func(string) (int64, error)) pflag.Value {
	return Flag(size, "SIZE", block.FormatSize, parse)
}

// ParseVolumeSize accepts only valid volume sizes. It rounds a size with a unit up to
// block.SizeQuantum, so that 500M is valid. A plain number of bytes is taken exactly.
func ParseVolumeSize(s string) (int64, error) {
	n, err := units.ParseSize(s)
	if err != nil {
		return 0, err
	}
	_, exact := units.ParseBytes(s)
	if !exact && n > 0 && n <= block.MaxVolumeSize {
		n = (n + block.SizeQuantum - 1) / block.SizeQuantum * block.SizeQuantum
	}
	err = withoutSentinel(block.ValidateSize(n))
	if exact && n%block.SizeQuantum != 0 && n < 1<<20 {
		err = fmt.Errorf("the unit is missing: write it without a space, as in %dGiB or %[1]dMiB (in bytes, %w)", n, err)
	}
	return n, err
}

// withoutSentinel shortens a validation error, since pflag already calls the argument invalid.
func withoutSentinel(err error) error {
	if err == nil {
		return nil
	}
	return errors.New(strings.TrimPrefix(strings.TrimPrefix(err.Error(), block.ErrInvalid.Error()+": "), block.ErrTooLarge.Error()+": "))
}

// The minimum is the time that requests wait if a server exits while its device is being resized.
const (
	defaultOutageLimit = 24 * time.Hour
	minOutageLimit     = 10 * time.Second
)

// AddOutageLimitFlag adds --outage-limit and sets *limit to its default.
func AddOutageLimitFlag(f *pflag.FlagSet, limit *time.Duration) {
	*limit = defaultOutageLimit
	f.Var(Flag(limit, "DURATION", time.Duration.String, parseOutageLimit), "outage-limit", "how long a device's requests wait for a server before they fail with an I/O error;\n"+
		"applies only to new devices")
}

func parseOutageLimit(s string) (time.Duration, error) {
	d, ok := units.ParseDuration(s)
	if !ok || d < minOutageLimit || d%time.Second != 0 {
		return 0, fmt.Errorf("must be whole seconds, %v or more, such as 90s or 24h", minOutageLimit)
	}
	return d, nil
}

// LifetimeFlag is a positive duration.
func LifetimeFlag(lifetime *time.Duration) pflag.Value {
	return Flag(lifetime, "DURATION", units.FormatDuration, func(s string) (time.Duration, error) {
		if d, ok := units.ParseDuration(s); ok && d != 0 {
			return d, nil
		}
		return 0, errors.New("must be a positive duration with a unit, such as 30m, 12h or 90d")
	})
}

// NameFlag refuses empty text, so that an unset shell variable cannot turn a filter off.
func NameFlag(name *string) pflag.Value {
	return Flag(name, "NAME", strings.Clone, func(s string) (string, error) {
		if s == "" {
			return "", errors.New("must not be empty")
		}
		return s, nil
	})
}

// DiskTypeFlag is the name of a disk type, or "auto", which it stores as "".
func DiskTypeFlag(name *string) pflag.Value {
	return Flag(name, "NAME", strings.Clone, func(s string) (string, error) {
		if s == "auto" {
			return "", nil
		}
		return s, withoutSentinel(metapb.ValidateDiskType(s))
	})
}

// TargetFlags say where backups are stored.
type TargetFlags struct{ backup.Target }

// AddTargetFlags adds --target and the flags for reaching it.
func AddTargetFlags(cmd *cobra.Command) *TargetFlags {
	t, f := new(TargetFlags), cmd.Flags()
	f.StringVar(&t.URL, "target", os.Getenv("GABION_BACKUP_TARGET"),
		"`DIRECTORY` or s3://BUCKET/PREFIX that holds the backups, or the name of a target of the servers;\n"+
			"the environment variable GABION_BACKUP_TARGET sets the default")
	f.Lookup("target").DefValue = "" // the variable may hold a secret by mistake
	f.StringVar(&t.Endpoint, "endpoint", "", "`URL` of the S3 service (default Amazon S3)")
	f.StringVar(&t.Region, "region", "", "`REGION` of the bucket")
	f.Var(NewOptionalChoice(&t.Addressing, "auto", "path", "virtual"), "addressing", "whether requests name the bucket in the path or in the host name (default auto)")
	f.StringVar(&t.CAFile, "ca-file", "", "`FILE` with the CA certificates of the S3 service (default the system's)")
	f.StringVar(&t.CredentialsFile, "credentials-file", "", "AWS credentials `FILE` for the bucket (default the AWS_* environment variables)")
	f.StringVar(&t.KeyFile, "key-file", "", "`FILE` with the key that encrypts the backups")
	return t
}

// Check validates the flags and any backup ids, without I/O.
func (t *TargetFlags) Check(ids ...string) error {
	if t.URL == "" {
		return process.Usagef("say where the backups are: add --target DIRECTORY or --target s3://BUCKET/PREFIX, or name a target of the servers")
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

// Finish gives all commands of a complete tree the same spellings of values, advice on stray
// arguments, and completion of flags.
func (a *App) Finish(cmd *cobra.Command) {
	for _, flags := range []*pflag.FlagSet{cmd.Flags(), cmd.PersistentFlags()} {
		flags.VisitAll(func(f *pflag.Flag) {
			acceptSpellings(f)
			_ = cmd.RegisterFlagCompletionFunc(f.Name, a.flagCompletion(f)) // fails if the command has its own
		})
	}
	if !cmd.HasParent() {
		cmd.SetUsageFunc(withPlainHelpFlag(cmd.UsageFunc()))
	}
	if cmd.Args != nil && !cmd.HasSubCommands() {
		cmd.Args = withArgumentAdvice(cmd.Args)
	}
	for _, sub := range cmd.Commands() {
		a.Finish(sub)
	}
}

// withPlainHelpFlag prints --help like the other switches. Cobra adds that flag after Finish, and
// pflag prints an unwrapped switch as --help[=true|false].
func withPlainHelpFlag(usage func(*cobra.Command) error) func(*cobra.Command) error {
	return func(cmd *cobra.Command) error {
		cmd.InitDefaultHelpFlag()
		acceptSpellings(cmd.Flags().Lookup("help"))
		return usage(cmd)
	}
}

// respelt is a flag that translates its argument before it parses it.
type respelt struct {
	pflag.Value
	respell func(string) string
}

func (f respelt) Set(s string) error { return f.Value.Set(f.respell(s)) }

func acceptSpellings(f *pflag.Flag) {
	switch {
	case f.Name == "server", f.Name == "join":
		f.Value = respelt{f.Value, withDefaultPorts}
	case f.Value.Type() == "bool":
		f.Value = respelt{f.Value, func(s string) string {
			on, ok := units.ParseSwitch(s)
			return Choose(ok, strconv.FormatBool(on), s)
		}}
	case f.Value.Type() == "duration":
		f.Value = respelt{f.Value, func(s string) string {
			d, ok := units.ParseDuration(s)
			return Choose(ok, d.String(), s)
		}}
	}
}
