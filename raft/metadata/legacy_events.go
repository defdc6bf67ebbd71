package metadata

// wording returns the text that the command's feature level stores for an event's format string, or
// for a phrase within it. Event messages are replicated state, so all servers that apply a command
// must produce the same bytes, whichever release they run.
func (d *draft) wording(text string) string {
	if d.at < LevelFileSizes {
		for _, w := range legacyWording {
			if w.current == text {
				return w.legacy
			}
		}
	}
	return text
}

// legacyWording lists the event texts that differ at feature levels up to 8. Both texts of a pair
// take the same arguments. A legacy text must never change.
var legacyWording = []struct{ current, legacy string }{
	{
		"the interrupted formatting of volume %q will not be repeated, because node %q may now write data to it",
		"formatting of volume %q had begun and is not repeated: node %q may write anything",
	},
	{
		"volume %q is being detached from node %q",
		"volume %q is to be detached from node %q",
	},
	{
		"disk %s at %q of node %q is reachable again",
		"disk %s at %q of node %q is there again",
	},
	{
		"node %q of rack %q registered as a consumer, with a limit of %d attached volumes",
		"volumes can be published to node %q of rack %q, %d at a time",
	},
	{
		"node %q started formatting volume %q",
		"node %q formats volume %q",
	},
	{
		"volume %q has a file system, as reported by node %q",
		"volume %q has a file system, says node %q",
	},
	{
		"an operator declared data loss on volume %q and kept only the replicas on disks %s: older sessions are refused, cache epoch %d",
		"an operator gave up what volume %q had beyond the copies on disks %s: older sessions are refused, cache epoch %d",
	},
	{
		"the disk is unreachable",
		"it does not answer",
	},
	{
		"the disk was reopened and may have lost unflushed writes",
		"it started anew",
	},
	{
		"the replica is in sync again",
		"it is complete again",
	},
	{
		"the leftover data of migrated extent groups was deleted",
		"nothing is left there of what moved away",
	},
	{
		"was marked out of",
		"left",
	},
	{
		"was marked in for",
		"joined",
	},
	{
		"started draining: do not remove it until its data has moved to other disks",
		"is drained: what is on it moves to other disks",
	},
	{
		"is back in service: its drain was cancelled",
		"is drained no more",
	},
	{
		"was unavailable for longer than --rebuild-after: its replicas will be rebuilt on other disks",
		"was away for too long: what is on it is copied to other disks",
	},
	{
		"all data of volume %q has moved from disk %s of node %q to other disks",
		"all that volume %q had on disk %s of node %q is on other disks",
	},
	{
		"when the primary opened the volume, the replica was unreachable or may have lost writes",
		"the takeover did not find it, or not as it was",
	},
	{
		"snapshot or clone %q of volume %q was requested",
		"volume %q is to be made of volume %q",
	},
	{
		"snapshot or clone %q of volume %q is ready",
		"volume %q can be used: it was made of volume %q",
	},
	{
		"snapshot or clone %q of volume %q was cancelled",
		"volume %q is not made of volume %q after all",
	},
	{
		"volume %q is growing from %d to %d bytes",
		"volume %q is to grow from %d to %d bytes",
	},
}
