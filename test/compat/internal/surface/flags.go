package surface

import (
	"fmt"
	"strings"
)

// Command is a node of the command tree.
type Command struct {
	Names    []string // the name, then its aliases
	Flags    []Flag   // inherited and hidden ones included
	Commands []Command
}

// Flag is a command-line flag.
type Flag struct {
	Name, Shorthand string
	Type            string // "a|b" for a choice of words
	Default         string
	Implied         string // the value if the flag is given without one
}

// Flags describes every spelling of every command and flag.
func Flags(root Command) Surface {
	s := Surface{}
	s.addCommand("command", root)
	return s
}

func (s Surface) addCommand(parent string, c Command) {
	for _, name := range c.Names {
		path := parent + " " + name
		s[path] = ""
		for _, f := range c.Flags {
			s.addFlag(path+" --"+f.Name, f)
			if f.Shorthand != "" {
				s.addFlag(path+" -"+f.Shorthand, f)
			}
		}
		for _, sub := range c.Commands {
			s.addCommand(path, sub)
		}
	}
}

func (s Surface) addFlag(name string, f Flag) {
	if words := strings.Split(f.Type, "|"); len(words) > 1 { // a choice may gain words
		f.Type = "choice"
		for _, word := range words {
			s[name+"="+word] = ""
		}
	}
	s[name] = fmt.Sprintf("%s (default %q)", f.Type, f.Default)
	if f.Implied != "" {
		s[name] += fmt.Sprintf(" (%q without a value)", f.Implied)
	}
}

// Leaves lists the commands below c that have no subcommands, such as "volume create".
func (c Command) Leaves() (paths []string) {
	for _, sub := range c.Commands {
		if len(sub.Commands) == 0 {
			paths = append(paths, sub.Names[0])
		}
		for _, leaf := range sub.Leaves() {
			paths = append(paths, sub.Names[0]+" "+leaf)
		}
	}
	return paths
}
