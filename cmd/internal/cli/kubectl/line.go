// Package kubectl implements `kubectl gabion`. It runs a command line in a server's pod through the
// user's kubectl, so it needs no credentials of Gabion and no route to the servers.
package kubectl

import (
	"cmp"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/process"
)

const help = `Run a gabion command in a server pod of the chart's installation. Flags follow
the word gabion. --namespace belongs to the commands, and selects claims.

The pod sees neither the files nor the environment of this machine. Where a
command takes - for a file, redirect its input or output.`

// options are the flags that the plugin takes out of the command line.
type options struct {
	connection               []string // flags for every call of kubectl
	namespace, release, node string
	inPod                    bool
}

func (o *options) flags() *pflag.FlagSet {
	f := pflag.NewFlagSet("", pflag.ContinueOnError)
	for name, usage := range map[string]string{
		"kubeconfig": "kubectl's configuration `FILE`",
		"context":    "`NAME` of the kubeconfig context",
		"as":         "Kubernetes `USER` to impersonate",
		"as-group":   "Kubernetes `GROUP` to impersonate; may be repeated",
	} {
		f.Func(name, usage, func(value string) error {
			o.connection = append(o.connection, "--"+name+"="+value)
			return nil
		})
	}
	f.StringVar(&o.namespace, "gabion-namespace", os.Getenv("GABION_NAMESPACE"),
		"`NAMESPACE` of the installation; the environment variable GABION_NAMESPACE sets the default")
	f.StringVar(&o.release, "gabion-release", "", "`NAME` of the Helm release, if the namespace has several")
	f.StringVar(&o.node, "gabion-node", "", "use only the server pod on this `NODE`")
	f.BoolVar(&o.inPod, "in-pod", false, "allow the command to use the pod's files and machine")
	return f
}

// Line is a command line of the plugin. The pod may run another release, so the plugin validates
// only its own flags, and passes on commands and flags that it does not know.
type Line struct {
	Command *cobra.Command // the longest known prefix

	options
	remote   []string          // the arguments for the pod
	given    map[string]string // the flags among them, by long name if that is known
	operands []string          // the words after Command
}

// Parse turns root into the plugin's root command, and splits args. It returns a Line even with an
// error.
func Parse(root *cobra.Command, args []string) (*Line, error) {
	l := &Line{given: map[string]string{}}
	own := l.flags()
	root.Long, root.Annotations = help, map[string]string{cobra.CommandDisplayNameAnnotation: "kubectl gabion"}
	root.PersistentFlags().AddFlagSet(own)
	root.InitDefaultHelpCmd()
	found, _, _ := root.Find(args) // the pod reports an unknown command
	l.Command = cmp.Or(found, root)
	l.Command.InitDefaultHelpFlag() // also merges the inherited flags

	for len(args) > 0 && args[0] != "--" {
		if args[0] == "-" || !strings.HasPrefix(args[0], "-") {
			l.remote, l.operands, args = append(l.remote, args[0]), append(l.operands, args[0]), args[1:]
			continue
		}
		name, value, words := nextFlag(l.Command.Flags(), args)
		if own.Lookup(name) == nil {
			l.remote, l.given[name] = append(l.remote, args[:words]...), value
		} else if value == "" { // an unset shell variable must not select the default cluster
			return l, process.Usagef("--%s needs a value", name)
		} else if err := own.Set(name, value); err != nil {
			return l, process.Usagef("--%s %.60q: must be true or false", name, value)
		}
		args = args[words:]
	}
	if len(args) > 0 {
		l.remote, l.operands = append(l.remote, args...), append(l.operands, args[1:]...)
	}
	l.operands = l.operands[min(len(l.path()), len(l.operands)):]
	_ = root.PersistentFlags().Set("output", l.given["output"]) // for the plugin's errors; the pod validates it
	return l, nil
}

// nextFlag reads the flag at the start of args, and counts its words. An unknown flag has one.
func nextFlag(known *pflag.FlagSet, args []string) (name, value string, words int) {
	name, value, attached := strings.Cut(args[0][2:], "=")
	f := known.Lookup(name)
	if args[0][1] != '-' {
		name, value, attached = args[0][1:2], strings.TrimPrefix(args[0][2:], "="), len(args[0]) > 2
		f = known.ShorthandLookup(name)
	}
	switch {
	case f == nil:
		return name, value, 1
	case attached:
		return f.Name, value, 1
	case f.NoOptDefVal != "" || len(args) == 1:
		return f.Name, f.NoOptDefVal, 1
	}
	return f.Name, args[1], 2
}

// path returns the words that name the command, such as "volume" and "list".
func (l *Line) path() []string {
	return strings.Fields(strings.TrimPrefix(l.Command.CommandPath(), l.Command.Root().CommandPath()))
}

func (l *Line) has(flag string) bool {
	_, ok := l.given[flag]
	return ok
}

// unknown reports whether the command is not one of this release.
func (l *Line) unknown() bool { return l.Command.HasSubCommands() && len(l.operands) > 0 }

// IsHelp reports whether the line only asks for help, which needs no cluster.
func (l *Line) IsHelp() bool {
	return len(l.remote) == 0 || l.Command.Name() == "help" || l.given["help"] == "true" && !l.unknown()
}

// readsInput reports whether the command may read standard input. kubectl drains an input that it is
// given, which would end a `while read` loop around any other command.
func (l *Line) readsInput() bool {
	return l.unknown() || l.inPod || slices.ContainsFunc(l.remote, func(word string) bool { return word == "-" || strings.HasSuffix(word, "=-") })
}

// explainNamespace helps a user who selects the installation as for other commands of kubectl.
func (l *Line) explainNamespace(a *app.App) {
	if l.has("n") || l.has("namespace") && l.Command.Flag("namespace") == nil && !l.unknown() {
		a.Notice("-n and --namespace do not select the installation: use --gabion-namespace, and write a claim as NAMESPACE/CLAIM")
	}
}

// machineCommands, with their subcommands, concern the machine that runs them.
var machineCommands = []string{"attach", "attachd", "backup attach", "credentials renew", "csi", "demo", "doctor", "rescue", "server", "ui"}

// streams has the commands that take - for their file, and how to use that.
var streams = map[string]string{
	"volume import":      "write `- --size SIZE < FILE` in its place",
	"metadata backup":    "write `- > FILE` in its place",
	"support-bundle":     "write `- > FILE` in its place",
	"credentials create": "write `--file - > FILE` in its place",
}

const runDirectly = "run it without kubectl, with --server and --credentials"

// refuseLocal refuses a command that would use the pod where its user probably means this machine.
func (l *Line) refuseLocal() error {
	command := strings.Join(l.path(), " ")
	what, advice := l.localFile(command)
	if slices.ContainsFunc(machineCommands, func(c string) bool { return strings.HasPrefix(command+" ", c+" ") }) {
		what, advice = "the command would act on", runDirectly
	}
	if command == "detach" && (l.given["node"] == "" || l.has("give-up")) {
		what, advice = "the command would detach the volume from", "name the consumer with --node, and omit --give-up"
	}
	if command == "ui" {
		what, advice = "the page would listen in", "enable the chart's value ui.enabled"
	}
	if what == "" || l.inPod {
		return nil
	}
	return process.Usagef("%s a server's pod, not this machine: %s, or add --in-pod if you mean the pod", what, advice)
}

// localFile finds a path in the line by its placeholder in the command's help, so that it also covers
// new commands. It does not quote the value, which may be a secret by mistake.
func (l *Line) localFile(command string) (what, advice string) {
	stream, streamed := streams[command]
	advice = app.Choose(streamed, stream, runDirectly)
	for _, name := range slices.Sorted(maps.Keys(l.given)) {
		f, value := l.Command.Flag(name), l.given[name]
		if f == nil || value == "" {
			continue
		}
		switch placeholder, _ := pflag.UnquoteUsage(f); {
		case !app.NamesPath(placeholder), name == "file" && streamed && value == "-":
		case name != "target":
			return "--" + name + " would name a path in", app.Choose(name == "file", advice, runDirectly)
		case !strings.Contains(value, "://") && (strings.Contains(value, "/") || strings.HasPrefix(value, ".") || l.has("init")):
			return "--target would name a directory in", "name a target of the servers"
		}
	}
	usage, _, _ := strings.Cut(l.Command.Use, "--")
	for i, placeholder := range strings.Fields(usage)[1:] {
		given := i < len(l.operands)
		if given && streamed && l.operands[i] == "-" {
			continue
		}
		if placeholder == "FILE" && given || placeholder == "[FILE]" {
			return "the file would be in", advice
		}
	}
	return "", ""
}
