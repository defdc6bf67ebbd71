package manual

import (
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

var (
	shellWord = regexp.MustCompile(`(?:'[^']*'|"[^"]*"|\S)+`)
	// placeholder matches a value that the reader or the shell supplies, such as NAME or $URI.
	placeholder = regexp.MustCompile(`^[A-Z][A-Z_:|]*$|[$…]`)

	groupUsage   = regexp.MustCompile(`(?m)^  (gabion[a-z -]*) \[command\]$`)
	commandList  = regexp.MustCompile(`(?m)^[A-Z].*:\n((?:  [a-z-]+ +[A-Z].*\n)+)`)
	refusedValue = regexp.MustCompile(`invalid argument "([^"]*)" for`)
	listedFlag   = regexp.MustCompile(`(?m)^ +(?:-\w, )?(--[\w-]+)`)
	leadingFlag  = regexp.MustCompile(`^(--[a-z][\w-]*)`)
	makeTarget   = regexp.MustCompile(`(?m)^([\w-]+):`)
)

// examples returns the code spans of a page and the lines of its code blocks, each as one line.
func examples(markdown string) []string {
	var lines []string
	for _, block := range captures(codeBlock, markdown) {
		lines = append(lines, strings.Split(strings.ReplaceAll(block, "\\\n", ""), "\n")...)
	}
	return append(lines, spans(markdown)...)
}

// invocations returns the arguments of every call of a program in a page's examples.
func invocations(markdown, program string) [][]string {
	const (
		start     = `(?:^ *(?:[$#] )?|[(;&|] *|" | -- )(?:bin/)?`
		arguments = `((?: +(?:'[^']*'|"[^"]*"|[^\s'"#;&|<>()])+)+)`
	)
	call := regexp.MustCompile(start + program + arguments)
	var calls [][]string
	for _, line := range examples(markdown) {
		for _, text := range captures(call, line) {
			args := shellWord.FindAllString(text, -1)
			for i := range args {
				args[i] = strings.Trim(args[i], `'"`)
			}
			calls = append(calls, args)
		}
	}
	return calls
}

// help has the binary parse a command line. It then prints the help instead of running the command.
func help(args ...string) (string, error) {
	out, err := exec.Command("gabion", append([]string{"--help=true"}, args...)...).CombinedOutput()
	return string(out), err
}

// checkCommand returns why the binary would refuse a command or its flags. Prose may end a command
// with a flag that lacks its value.
func checkCommand(args []string) error {
	out, err := help(args...)
	if err != nil {
		standsIn := slices.ContainsFunc(captures(refusedValue, out), placeholder.MatchString)
		if standsIn || strings.Contains(out, "flag needs an argument") {
			return nil
		}
		return fmt.Errorf("%w: %s", err, out)
	}
	for _, group := range captures(groupUsage, out) {
		rest := args[strings.Count(group, " "):]
		if len(rest) > 0 && !strings.HasPrefix(rest[0], "-") && !placeholder.MatchString(rest[0]) {
			return fmt.Errorf("%s has no command %s", group, rest[0])
		}
	}
	return nil
}

func TestCommands(t *testing.T) {
	installGabion(t)
	checked := map[string]error{}
	for _, page := range files(t, manualPage) {
		for _, args := range invocations(read(t, page), "gabion") {
			line := strings.Join(args, " ")
			if _, ok := checked[line]; !ok {
				checked[line] = checkCommand(args)
			}
			if err := checked[line]; err != nil {
				t.Errorf("%s: gabion %s: %v", page, line, err)
			}
		}
	}
	if len(checked) < 100 {
		t.Errorf("found only %d commands in the manual", len(checked))
	}
}

func TestCommandsFindsMistakes(t *testing.T) {
	installGabion(t)
	for _, page := range []string{
		"`gabion volumes list`",
		"Run `gabion volume\nerase db`.",
		"```\n$ URI=$(gabion attach db --host a | head -n 1)\n```",
		"```\ngabion volume create db \\\n  --size large # a comment\n```",
		"```\nkubectl exec POD -- gabion doctor --role 'both roles'\n```",
	} {
		calls := invocations(page, "gabion")
		if len(calls) != 1 || checkCommand(calls[0]) == nil {
			t.Errorf("no mistake found in %q, which has the commands %q", page, calls)
		}
	}
}

// allFlags returns the flags in the help of a command and of the commands below it.
func allFlags(t *testing.T, command ...string) []string {
	t.Helper()
	out, err := help(command...)
	if err != nil {
		t.Fatalf("gabion %s --help: %v\n%s", strings.Join(command, " "), err, out)
	}
	flags := captures(listedFlag, out)
	_, usage, _ := strings.Cut(out, " [command]\n")
	for _, list := range captures(commandList, usage) {
		for line := range strings.Lines(list) {
			flags = append(flags, allFlags(t, slices.Concat(command, strings.Fields(line)[:1])...)...)
		}
	}
	return flags
}

// pluginHelp is help for `kubectl gabion`.
func pluginHelp(args ...string) ([]byte, error) {
	cmd := exec.Command("gabion", append([]string{"--help=true"}, args...)...)
	cmd.Args[0], cmd.Env = "kubectl-gabion", []string{"PATH="} // an unknown command must reach no cluster
	return cmd.CombinedOutput()
}

func TestPluginCommands(t *testing.T) {
	installGabion(t)
	for _, page := range files(t, manualPage) {
		for _, args := range invocations(read(t, page), "kubectl gabion") {
			if out, err := pluginHelp(args...); err != nil && !slices.ContainsFunc(captures(refusedValue, string(out)), placeholder.MatchString) {
				t.Errorf("%s: kubectl gabion %s: %s", page, strings.Join(args, " "), out)
			}
		}
	}
}

// TestFlags checks the flags that the manual names without their command.
func TestFlags(t *testing.T) {
	installGabion(t)
	ofOtherPrograms := []string{
		"--set", "--reuse-values", "--reset-then-reuse-values", "--force-conflicts", "--no-hooks", // helm
		"--features", "--ttl", // velero
		"--object",                          // qemu
		"--use-service-account-credentials", // kube-controller-manager
	}
	hidden, removed := []string{"--copy"}, []string{"--initial-delete-retention"} // an upgrade step names the latter
	plugin, err := pluginHelp()
	testkit.Check(t, err)
	known := slices.Concat(allFlags(t), ofOtherPrograms, hidden, removed, captures(listedFlag, string(plugin)))
	for _, page := range files(t, manualPage) {
		for _, span := range spans(read(t, page)) {
			if flag := leadingFlag.FindString(span); flag != "" && !slices.Contains(known, flag) {
				t.Errorf("%s names %s, which no command has", page, flag)
			}
		}
	}
}

func TestMakeTargets(t *testing.T) {
	makefile := read(t, "Makefile")
	targets := captures(makeTarget, makefile)
	for _, page := range files(t, `\.md$`) {
		for _, args := range invocations(read(t, page), "make") {
			for _, arg := range args {
				variable, _, isVariable := strings.Cut(arg, "=")
				if isVariable && !strings.Contains(makefile, "$("+variable+")") || !isVariable && !slices.Contains(targets, arg) {
					t.Errorf("%s: make %s: the Makefile has no %s", page, strings.Join(args, " "), variable)
				}
			}
		}
	}
}
