package main

// TestStoreReleases compiles this file into a release's main package. The binary then reads Raft
// entries as a JSON list, applies them with the release's state machine, and prints a snapshot.

import (
	"encoding/json"
	"os"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/raft/service"
)

func init() {
	var entries []struct {
		Index   uint64
		Command []byte
	}
	cobra.CheckErr(json.NewDecoder(os.Stdin).Decode(&entries))
	machine := service.NewMachine()
	for _, e := range entries {
		_, err := machine.Apply(e.Index, e.Command)
		cobra.CheckErr(err)
	}
	cobra.CheckErr(machine.Snapshot()(os.Stdout))
	os.Exit(0)
}
