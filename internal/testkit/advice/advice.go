// Package advice finds the commands that a message suggests, so that tests can run them as printed.
package advice

import (
	"regexp"
	"slices"
	"strings"
)

var (
	suggestion = regexp.MustCompile("`gabion\\s([^`]+)`")
	word       = regexp.MustCompile(`(?:'[^']*'|\\.|[^\s'\\])+`)
	quoting    = regexp.MustCompile(`'([^']*)'|\\(.)`)
)

// Commands returns the arguments of each `gabion ...` in a message, in order. Like a shell, it
// understands single quotes and backslashes.
func Commands(message string) (commands [][]string) {
	for _, match := range suggestion.FindAllStringSubmatch(message, -1) {
		args := word.FindAllString(match[1], -1)
		for i, arg := range args {
			args[i] = quoting.ReplaceAllString(arg, "$1$2")
		}
		commands = append(commands, args)
	}
	return commands
}

// Find returns the arguments of the first suggested command that starts with the given words, such
// as "disk replace", or nil.
func Find(message, start string) []string {
	for _, args := range Commands(message) {
		if strings.HasPrefix(strings.Join(args, " ")+" ", start+" ") {
			return args
		}
	}
	return nil
}

// Complete replaces placeholders in a command, given as "PATH=/disks/2", and appends the other words.
// A placeholder is a whole argument, or the part before a colon.
func Complete(args []string, words ...string) []string {
	for _, w := range words {
		placeholder, value, assigns := strings.Cut(w, "=")
		i := slices.IndexFunc(args, func(arg string) bool { return strings.HasPrefix(arg+":", placeholder+":") })
		if assigns && i >= 0 {
			args[i] = value + args[i][len(placeholder):]
		} else {
			args = append(args, w)
		}
	}
	return args
}
