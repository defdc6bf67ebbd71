// Package remedy words the advice that several packages give for the same problem. Each text is a
// clause without final punctuation, unless its comment says otherwise.
package remedy

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/text"
)

// MovesPaused is the sentence for a move that waits only for the end of a pause.
const MovesPaused = "Data movement is paused: run `gabion rebalance resume`."

// NoReplica is for a volume, part of which has no reachable in-sync replica.
func NoReplica(volumeID string) string {
	return fmt.Sprintf("bring a replica back; if none will return, see `gabion volume declare-lost %s`, or delete the volume", volumeID)
}

// Purge is for a deleted volume that holds up work on hardware.
func Purge(volumeID string) string {
	return fmt.Sprintf("if the deleted volume is not needed, run `gabion volume purge %s`", volumeID)
}

// Readmit is for a node that is down, and keeps its place in the cluster.
func Readmit(node string) string {
	return fmt.Sprintf("to reinstall or replace the machine under the same name, run `gabion node readmit %s`", text.ShellWord(node))
}

// GiveUpNode is for replicas that wait for a node that is down, although a spare could take them.
func GiveUpNode(node string) string {
	return fmt.Sprintf("if node %s will not return, run `gabion node drain %s`", node, text.ShellWord(node))
}

// OrphanedDisk is for a disk that cannot be replaced, because it belongs to no node.
func OrphanedDisk(diskID string) string {
	return fmt.Sprintf("run `gabion disk remove %s`, and add a disk to any node", diskID)
}

// NewCredentials is for a client that can neither enroll nor renew. The identity is ROLE:NAME.
func NewCredentials(identity string) string {
	return fmt.Sprintf("ask an admin to run `gabion credentials create %s --file FILE`", text.ShellWord(identity))
}

// EndWait says how a volume stops waiting for its claim.
func EndWait(volumeID string) string {
	return "end its wait with `gabion volume assign " + volumeID + " --undo`"
}
