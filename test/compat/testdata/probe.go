package main

// The compatibility tests compile this file into a build's main package. Then
// `gabion __complete --compat-probe ""` prints the command tree and the protobuf descriptors.
//
// Cobra adds global flags to the root command, and passes the command to a flag's completion
// function. So this file needs no identifier of Gabion, and works wherever the commands are defined.

import (
	"encoding/json"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
)

const compatProbe = "compat-probe"

// compatCommand and compatFlag are decoded as surface.Command and surface.Flag.
type (
	compatCommand struct {
		Names    []string
		Flags    []compatFlag
		Commands []compatCommand
	}
	compatFlag struct{ Name, Shorthand, Type, Default, Implied string }
)

func init() {
	if !slices.Contains(os.Args, "--"+compatProbe) {
		return // the same binary runs the servers and the CLI, which must not get the flag
	}
	pflag.String(compatProbe, "", "")
	var holder cobra.Command
	holder.Flags().AddFlag(pflag.Lookup(compatProbe))
	cobra.CheckErr(holder.RegisterFlagCompletionFunc(compatProbe,
		func(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
			cobra.CheckErr(json.NewEncoder(os.Stdout).Encode(struct {
				Root        compatCommand
				Descriptors []byte
			}{compatDescribe(cmd.Root()), compatDescriptors()}))
			os.Exit(0)
			return nil, 0
		}))
}

func compatDescribe(cmd *cobra.Command) compatCommand {
	c := compatCommand{Names: append([]string{cmd.Name()}, cmd.Aliases...)}
	add := func(f *pflag.Flag) {
		if f.Name != compatProbe {
			c.Flags = append(c.Flags, compatFlag{f.Name, f.Shorthand, f.Value.Type(), f.DefValue, f.NoOptDefVal})
		}
	}
	cmd.LocalFlags().VisitAll(add)
	cmd.InheritedFlags().VisitAll(add)
	for _, sub := range cmd.Commands() {
		if sub.Name() != cobra.ShellCompRequestCmd {
			c.Commands = append(c.Commands, compatDescribe(sub))
		}
	}
	return c
}

func compatDescriptors() []byte {
	var set descriptorpb.FileDescriptorSet
	for file := range protoregistry.GlobalFiles.RangeFiles {
		if compatOwns(file.Package()) {
			set.File = append(set.File, protodesc.ToFileDescriptorProto(file))
		}
	}
	encoded, err := proto.Marshal(&set)
	cobra.CheckErr(err)
	return encoded
}

func compatOwns(pkg protoreflect.FullName) bool { return strings.HasPrefix(string(pkg), "gabion.") }
