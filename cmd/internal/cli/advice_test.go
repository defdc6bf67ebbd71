package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
)

const (
	repository = "../../.."
	// adviceList says which test follows each piece of advice. Its header describes the format.
	adviceList = "test/advice.txt"
)

var (
	notProduct = regexp.MustCompile(`_test\.go$|\.pb\.go$`)
	// needsNoTest matches the commands that change nothing, and the daemons, whose flags only the
	// operator knows.
	needsNoTest   = regexp.MustCompile(`^(.*(list|deleted|status|show|map|verify)|events|rebalance|server|attachd|csi|ui)$`)
	placeholder   = regexp.MustCompile(`[A-Z]{2,}(:[A-Z]+)?`)
	optionalUsage = regexp.MustCompile(`\[.*?\]|\{.*?\}`)
	causeName     = regexp.MustCompile(`newKind\("(\w+)"`)
)

func readSource(name string) []byte { return testkit.Must(fs.ReadFile(os.DirFS(repository), name)) }

// eachSuggestion visits the commands that the product's messages suggest.
func eachSuggestion(t *testing.T, visit func(file string, s advice.Suggestion)) {
	for _, dir := range []string{"cmd", "csi", "internal", "nbd", "raft", "server"} {
		testkit.Check(t, fs.WalkDir(os.DirFS(repository), dir, func(name string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(name, ".go") || notProduct.MatchString(name) {
				return err
			}
			if source := readSource(name); strings.Contains(string(source), "`gabion ") {
				for _, s := range testkit.Must(advice.InSource(source)) {
					visit(name, s)
				}
			}
			return nil
		}))
	}
}

// errIncomplete marks a command that exists, but lacks an argument or a required flag.
var errIncomplete = errors.New("it cannot be run as printed")

// parseSuggestion returns the words of a suggested command, such as "disk add", and its mistake.
func parseSuggestion(args []string) (command string, err error) {
	if strings.Contains(strings.Join(args, " "), advice.Unquoted) {
		return "", errors.New("it has an unquoted name: use an id or text.ShellWord")
	}
	switch args[0] {
	case "credentials":
		return parseWith(args, "node:a")
	case "disk":
		return parseWith(args, "/path")
	}
	return parseWith(args, "snapshot") // some messages compute that word of a command or a flag
}

// parseWith parses a command with one stand-in for all its placeholders and computed values.
func parseWith(args []string, standIn string) (command string, err error) {
	args = strings.Fields(placeholder.ReplaceAllString(strings.Join(args, " "), standIn))
	cmd, rest, err := rootCommand(new(app.App)).Find(args)
	if err != nil {
		return "", err
	}
	command = strings.TrimPrefix(cmd.CommandPath(), "gabion ")
	cmd.Flags().AddFlagSet(cmd.InheritedFlags())
	err = cmd.Flags().ParseAll(rest, func(f *pflag.Flag, value string) error {
		if f.Changed = true; strings.Contains(value, standIn) {
			return nil
		}
		return f.Value.Set(value)
	})
	if err != nil {
		return command, err
	}
	if err = cmd.ValidateArgs(cmd.Flags().Args()); err != nil && cmd.Flags().NArg() > 0 {
		return command, err
	}
	if cmd.HasSubCommands() && !needsNoTest.MatchString(command) {
		err = errors.New("it lacks a subcommand")
	}
	if err = errors.Join(err, checkRequiredFlags(cmd)); err != nil {
		return command, fmt.Errorf("%w: %w", errIncomplete, err)
	}
	return command, nil
}

// checkRequiredFlags demands the flags of a command's usage line. A clone needs no size.
func checkRequiredFlags(cmd *cobra.Command) error {
	for word := range strings.FieldsSeq(optionalUsage.ReplaceAllString(cmd.Use, "")) {
		if flag, ok := strings.CutPrefix(word, "--"); ok && !cmd.Flags().Changed(flag) && !cmd.Flags().Changed("from") {
			return errors.New("it lacks " + word)
		}
	}
	return nil
}

func TestParseSuggestionFindsMistakes(t *testing.T) {
	t.Parallel()
	for _, line := range []string{
		"volume erase VALUE", "node drain", "node drain VALUE --now", "node drain UNQUOTED", "disk add VALUE",
		"status VALUE", "backup verify VALUE", "volume set VALUE --replicas many",
	} {
		if _, err := parseSuggestion(strings.Fields(line)); err == nil {
			t.Errorf("no mistake found in %q", line)
		}
	}
}

// adviceEntry is the heading under which adviceList has a subject.
type adviceEntry struct{ kind, detail string }

func readAdviceList(t *testing.T) map[string]adviceEntry {
	entries := map[string]adviceEntry{}
	var heading adviceEntry
	for line := range strings.Lines(string(readSource(adviceList))) {
		switch words := strings.TrimSpace(line); {
		case words == "" || words[0] == '#':
		case line[0] == ' ':
			entries[words] = heading
		default:
			heading.kind, heading.detail, _ = strings.Cut(words, ": ")
			if heading.detail == "" || !slices.Contains([]string{"tested", "untested", "mention", "no command"}, heading.kind) {
				t.Errorf("%s: invalid heading %q", adviceList, words)
			}
		}
	}
	return entries
}

// follows reports whether a test file takes a command from a message, and names the given words.
func follows(file, words string) bool {
	return regexp.MustCompile(`(?i)(advised|advice\.Find).*["' ]` + words).Match(readSource(file))
}

// TestAdvice parses every suggested command, and holds adviceList to the source.
func TestAdvice(t *testing.T) {
	t.Parallel()
	entries, seen, counts := readAdviceList(t), map[string]bool{}, map[string]int{}
	account := func(class, subject, words string) {
		switch e, listed := entries[subject]; {
		case seen[subject]:
		case !listed:
			t.Errorf("%s needs a test or a reason for: %s", adviceList, subject)
		case e.kind == "tested" && !follows(e.detail, words):
			t.Errorf("%s does not follow the advice of: %s", e.detail, subject)
		default:
			counts[class+" "+e.kind]++
		}
		seen[subject] = true
	}
	eachSuggestion(t, func(file string, s advice.Suggestion) {
		counts["suggestions parsed"]++
		command, err := parseSuggestion(s.Args)
		subject := file + " " + s.In + ": " + command
		if err != nil && (!errors.Is(err, errIncomplete) || entries[subject].kind != "mention") {
			t.Errorf("%s %s: `gabion %s`: %v", file, s.In, strings.Join(s.Args, " "), err)
		} else if err != nil || !needsNoTest.MatchString(command) {
			account("commands", subject, command)
		}
	})
	for _, match := range causeName.FindAllSubmatch(readSource("raft/internal/diagnosis/cause_kinds.go"), -1) {
		account("causes", "cause "+string(match[1]), "")
	}
	for _, subject := range slices.Sorted(maps.Keys(entries)) {
		if !seen[subject] {
			t.Errorf("%s lists what the source no longer has: %s", adviceList, subject)
		}
	}
	t.Log(counts)
}
