package kubectl

import (
	"maps"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/process"
)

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
