package app

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
)

// Group returns a command that only has subcommands. An unknown subcommand is a usage error.
func Group(use, short string, sub ...*cobra.Command) *cobra.Command {
	help := func(cmd *cobra.Command, _ []string) error { return cmd.Help() }
	c := &cobra.Command{Use: use, Short: short, Args: NoSuchCommand, RunE: help}
	c.AddCommand(sub...)
	return c
}

// WithVolumeArg makes cmd take one existing volume, by name or id, with shell completion.
func (a *App) WithVolumeArg(cmd *cobra.Command) *cobra.Command {
	cmd.Args, cmd.ValidArgsFunction = OneVolume, a.CompleteVolume
	cmd.Flags().BoolVar(&a.byID, "id", false, "treat NAME as a volume id, never as a name (for scripts)")
	return cmd
}

// OneVolume requires exactly one argument, the volume.
func OneVolume(cmd *cobra.Command, args []string) error {
	switch len(args) {
	case 0:
		return fmt.Errorf("missing volume name: %s NAME", cmd.CommandPath())
	case 1:
		return nil
	}
	return fmt.Errorf("unexpected argument %.40q: give one volume at a time", args[1])
}

// ExactArgs requires one argument for each word of usage, such as "VOLUME SNAPSHOT".
func ExactArgs(advice, usage string) cobra.PositionalArgs {
	return CheckArgs(cobra.ExactArgs(len(strings.Fields(usage))), advice, usage)
}

// CheckArgs replaces the error of a check with advice and the command's usage.
func CheckArgs(check cobra.PositionalArgs, advice, usage string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if check(cmd, args) != nil {
			return fmt.Errorf("%s: %s %s", advice, cmd.CommandPath(), usage)
		}
		return nil
	}
}

// WithNodeArg makes the shell complete the first argument of cmd as a node.
func (a *App) WithNodeArg(cmd *cobra.Command) *cobra.Command {
	cmd.ValidArgsFunction = FirstArgument(a.CompleteNode)
	return cmd
}

// WithDiskArg makes the shell complete the first argument of cmd as a disk.
func (a *App) WithDiskArg(cmd *cobra.Command) *cobra.Command {
	cmd.ValidArgsFunction = FirstArgument(a.CompleteDisk)
	return cmd
}

// otherWays has the command lines for tasks that users expect to be commands.
var otherWays = map[string]string{
	"volume clone":     "`gabion volume create NAME --from VOLUME`",
	"volume copy":      "`gabion volume create NAME --from VOLUME`",
	"volume snapshot":  "`gabion snapshot create VOLUME SNAPSHOT`",
	"volume backup":    "`gabion backup create NAME --target TARGET`",
	"volume restore":   "`gabion snapshot revert VOLUME SNAPSHOT` or `gabion backup restore ID NAME --target TARGET`",
	"volume mount":     "`gabion attach NAME --device`",
	"volume unmount":   "`gabion detach NAME`",
	"snapshot restore": "`gabion snapshot revert VOLUME SNAPSHOT` or `gabion volume create NAME --from SNAPSHOT`",
	"snapshot clone":   "`gabion volume create NAME --from SNAPSHOT`",
	"snapshot show":    "`gabion volume show SNAPSHOT`",
	"node add":         "`gabion server --join HOST` on the new node",
	"node join":        "`gabion server --join HOST` on the new node",
	"clone":            "`gabion volume create NAME --from VOLUME`",
	"mount":            "`gabion attach NAME --device`",
	"unmount":          "`gabion detach NAME`",
}

// synonyms lists what other tools call a command, and Gabion's names for it by preference.
var synonyms = []struct{ typed, meant string }{
	{"get describe inspect info show status", "show status list"},
	{"expand grow extend", "resize"},
	{"del destroy erase remove rm delete", "delete remove revoke"},
	{"new make add take create", "create add"},
	{"edit update modify change", "set"},
	{"unpause", "resume"},
	{"rollback", "revert"},
	{"migrate", "move"},
	{"evacuate evict", "drain"},
	{"check fsck verify", "verify scrub doctor"},
	{"ls", "list"},
	{"log logs history", "events"},
	{"health cluster", "status"},
	{"dashboard web", "ui"},
}

// NoSuchCommand refuses any argument as an unknown subcommand.
func NoSuchCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	return fmt.Errorf("unknown command \"%s %.40s\"%s", cmd.CommandPath(), args[0], didYouMean(suggestCommands(cmd, args)))
}

func didYouMean(suggestions []string) string {
	return Choose(len(suggestions) == 0, "", ": did you mean "+strings.Join(suggestions, " or ")+"?")
}

// suggestCommands prefers meaning to likeness: "get" is one letter from "set", but means "show".
func suggestCommands(group *cobra.Command, args []string) []string {
	word := strings.ToLower(args[0])
	if len(args) > 1 { // the verb first, as in "get volumes"
		if noun := subcommand(group, strings.TrimSuffix(args[1], "s")); noun != nil {
			if verb := commandFor(noun, Choose(word == "get" && len(args) == 2, "list", word)); verb != nil {
				return []string{quotedPath(verb)}
			}
		}
	}
	if way, ok := otherWays[strings.TrimSpace(pathBelowRoot(group)+" "+word)]; ok {
		return []string{way}
	}
	if sub := commandFor(group, word); sub != nil {
		return []string{sub.Name()}
	}
	if sub := subcommand(group.Root(), word); sub != nil && sub != group {
		return []string{quotedPath(sub)}
	}
	if undone := commandFor(group, strings.TrimPrefix(word, "un")); undone != nil {
		// The nearest name would do the opposite of what the user wants.
		if undone.Flags().Lookup("undo") == nil {
			return nil
		}
		return []string{undone.Name() + " --undo"}
	}
	var names, below []string
	for _, sub := range group.Commands() {
		if sub.IsAvailableCommand() {
			names = append(names, sub.Name())
		}
		switch verb := commandFor(sub, word); {
		case verb == nil:
		case sub.Name() == "snapshot", sub.Name() == "volume": // the most likely, in rising order
			below = slices.Insert(below, 0, quotedPath(verb))
		default:
			below = append(below, quotedPath(verb))
		}
	}
	if len(below) > 0 {
		return below[:min(len(below), 3)]
	}
	return nearest(word, names)
}

func pathBelowRoot(cmd *cobra.Command) string {
	return strings.TrimSpace(strings.TrimPrefix(cmd.CommandPath(), cmd.Root().Name()))
}

func quotedPath(cmd *cobra.Command) string { return "`" + cmd.CommandPath() + "`" }

func subcommand(group *cobra.Command, name string) *cobra.Command {
	for _, sub := range group.Commands() {
		if sub.IsAvailableCommand() && sub.Name() == name {
			return sub
		}
	}
	return nil
}

// commandFor returns the subcommand that has this name or meaning, or nil.
func commandFor(group *cobra.Command, word string) *cobra.Command {
	names := []string{word}
	for _, s := range synonyms {
		if slices.Contains(strings.Fields(s.typed), word) {
			names = append(names, strings.Fields(s.meant)...)
		}
	}
	for _, name := range names {
		if sub := subcommand(group, name); sub != nil {
			return sub
		}
	}
	return nil
}

// nearest returns the names that begin with a word, or else those that need the fewest edits.
func nearest(word string, names []string) (best []string) {
	limit := min(1+len(word)/5, 2)
	for _, name := range names {
		d := text.EditDistance(word, name)
		if word != "" && strings.HasPrefix(name, word) {
			d = 0
		}
		if d < limit {
			best, limit = nil, d
		}
		if d == limit {
			best = append(best, name)
		}
	}
	return best
}

// unknownFlag blames a misspelt command before the flags that only the right one has.
func unknownFlag(cmd *cobra.Command, err *pflag.NotExistError) error {
	if cmd.HasSubCommands() && cmd.Flags().NArg() > 0 {
		return NoSuchCommand(cmd, cmd.Flags().Args())
	}
	typed, _, _ := strings.Cut(Choose(err.GetSpecifiedShortnames() == "", err.GetSpecifiedName(), err.GetSpecifiedShortnames()), "=")
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden {
			names = append(names, f.Name)
		}
	})
	meant := nearest(strings.ToLower(typed), names)
	for i := range meant {
		meant[i] = "--" + meant[i]
	}
	return fmt.Errorf("%w%s", err, didYouMean(meant))
}

// flagsForArguments has the flag that a command's first surplus argument most likely belongs to.
var flagsForArguments = map[string]string{
	"volume create": "size", "volume resize": "size", "volume move": "to", "snapshot list": "volume", "events": "volume",
	"attach": "node", "detach": "node", "disk set": "type", "backup list": "target", "backup create": "target",
}

// withArgumentAdvice explains a surplus argument, and replaces cobra's messages, which call it a
// command or only count.
func withArgumentAdvice(check cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		err := check(cmd, args)
		if err == nil {
			return nil
		}
		ofCobra := strings.HasPrefix(err.Error(), "unknown command") || strings.Contains(err.Error(), "arg(s)")
		for n := len(args) - 1; n >= 0; n-- {
			if check(cmd, args[:n]) != nil {
				continue
			}
			if advice := adviceOn(cmd, args[n]); advice != "" || ofCobra {
				return fmt.Errorf("unexpected argument %.40q: %s", args[n], Choose(advice == "", cmd.UseLine(), advice))
			}
			break
		}
		if ofCobra {
			return errors.New("missing argument: " + cmd.UseLine())
		}
		return err
	}
}

// adviceOn says how to write a surplus argument, or returns "".
func adviceOn(cmd *cobra.Command, surplus string) (advice string) {
	_, isSwitch := units.ParseSwitch(surplus)
	_, notUnit := units.ParseRate("1" + surplus)
	_, notSize := units.ParseSize(strings.TrimPrefix(surplus, "+"))
	cmd.Flags().Visit(func(f *pflag.Flag) {
		switch {
		case strings.HasSuffix(f.Name, "-schedule") && !strings.Contains(f.Value.String(), " "):
			advice = fmt.Sprintf("quote a schedule of several words, as in --%s '30 2 * * *'", f.Name)
		case f.NoOptDefVal != "" && isSwitch:
			advice = fmt.Sprintf("write --%s=%s", f.Name, surplus)
		case notUnit == nil && notSize != nil && surplus != "" && (f.Value.Type() == "SIZE" || f.Value.Type() == "RATE" || f.Name == "throughput"):
			advice = fmt.Sprintf("write the number and the unit of --%s without a space", f.Name)
		}
	})
	f := cmd.Flags().Lookup(flagsForArguments[pathBelowRoot(cmd)])
	if advice == "" && f != nil && !f.Changed && (f.Name != "size" || notSize == nil) {
		return fmt.Sprintf("did you mean --%s %.40s?", f.Name, Printable(surplus))
	}
	return advice
}
