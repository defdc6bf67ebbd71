package app

import (
	"strconv"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/units"
)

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
