package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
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

// newChoice sets *value to the first word, which is the default.
func newChoice(value *string, allowed ...string) pflag.Value {
	*value = allowed[0]
	return &choice{value, allowed}
}

// newOptionalChoice leaves *value empty until one of the words is given.
func newOptionalChoice(value *string, allowed ...string) pflag.Value { return &choice{value, allowed} }

func (c *choice) String() string { return *c.value }

func (c *choice) Type() string { return strings.Join(c.allowed, "|") }

func (c *choice) Set(s string) error {
	if !slices.Contains(c.allowed, s) {
		return fmt.Errorf("must be %s", strings.Join(c.allowed, " or "))
	}
	*c.value = s
	return nil
}

// sizeFlag is a size in bytes, with an optional unit.
type sizeFlag struct{ size *int64 }

func (f sizeFlag) Type() string { return "SIZE" }

func (f sizeFlag) String() string {
	if *f.size == 0 {
		return ""
	}
	return block.FormatSize(*f.size)
}

func (f sizeFlag) Set(s string) error {
	n, err := units.ParseSize(s)
	if err == nil {
		*f.size = n
	}
	return err
}

// volumeSizeFlag is a sizeFlag that accepts only valid volume sizes.
type volumeSizeFlag struct{ sizeFlag }

// Set rounds a size with a unit up to block.SizeQuantum, so that 500M is valid. A plain number of
// bytes is taken exactly.
func (f volumeSizeFlag) Set(s string) error {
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
	*f.size = n
	return nil
}

// newSizeFlag is a volumeSizeFlag that also takes an increase, such as +5GiB.
type newSizeFlag struct {
	volumeSizeFlag
	relative *bool
}

func (f newSizeFlag) Set(s string) error {
	if strings.HasPrefix(s, "-") {
		return errors.New("a volume cannot shrink")
	}
	s, *f.relative = strings.CutPrefix(s, "+")
	return f.volumeSizeFlag.Set(s)
}

// cacheSizeFlag is a sizeFlag that accepts only valid sizes of the checksum cache.
type cacheSizeFlag struct{ sizeFlag }

func (f cacheSizeFlag) Set(s string) error {
	if n, err := units.ParseSize(s); err == nil && n < image.MinChecksumCache {
		return fmt.Errorf("must be %s or more", block.FormatSize(image.MinChecksumCache))
	}
	return f.sizeFlag.Set(s)
}

// The minimum is the time that requests wait if a server exits while its device is being resized.
const (
	defaultOutageLimit = 24 * time.Hour
	minOutageLimit     = 10 * time.Second
)

// addOutageLimitFlag adds --outage-limit and sets *limit to its default.
func addOutageLimitFlag(f *pflag.FlagSet, limit *time.Duration) {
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

// lifetimeFlag is a positive duration, which may also be a number of days.
type lifetimeFlag struct{ lifetime *time.Duration }

func (f lifetimeFlag) Type() string { return "DURATION" }

func (f lifetimeFlag) String() string {
	return choose(*f.lifetime == 0, "", units.FormatDuration(*f.lifetime))
}

func (f lifetimeFlag) Set(s string) error {
	d, ok := units.ParseDuration(s)
	if !ok || d == 0 {
		return errors.New("must be a positive duration with a unit, such as 30m, 12h or 90d")
	}
	*f.lifetime = d
	return nil
}

// intervalFlag is like lifetimeFlag, but accepts 0 for never.
type intervalFlag struct{ interval *time.Duration }

func (f intervalFlag) Type() string { return "DURATION" }

func (f intervalFlag) String() string { return units.FormatDuration(*f.interval) }

func (f intervalFlag) Set(s string) error {
	d, ok := units.ParseDuration(s)
	if !ok {
		return errors.New("must be a positive duration with a unit, such as 12h or 7d, or 0 for never")
	}
	*f.interval = d
	return nil
}

func addProcessFlags(f *pflag.FlagSet, c *process.Options) {
	f.Var(newChoice(&c.LogLevel, "info", "debug", "warn", "error"), "log-level", "minimum severity to log")
	f.Var(newChoice(&c.LogFormat, "auto", "text", "json"), "log-format", "log format; auto is text on a terminal and JSON otherwise")
	f.DurationVar(&c.Grace, "grace", 10*time.Second, "time limit for a graceful shutdown")
}

func addKubeFlags(f *pflag.FlagSet, k *process.Kube) {
	f.StringVar(&k.RackLabel, "rack-label", "", "`KEY` of the Kubernetes node label that names the rack, such as\n"+
		"topology.kubernetes.io/zone; read at startup, overrides --rack")
	f.StringVar(&k.ConfigFile, "kubeconfig", "", "kubeconfig `FILE` for the Kubernetes API (default the pod's ServiceAccount)")
}
