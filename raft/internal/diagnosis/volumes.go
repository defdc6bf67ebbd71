package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// slowAfter is how long a clone or a revert may be pending before it is reported.
const slowAfter = 5 * time.Second

// slowClones lists the snapshots and clones that have been pending for too long.
func (d *diagnoser) slowClones() []*metapb.Condition {
	list := d.listVolumes(causeKey{kind: cloneSlow}, true, d.View.Pending(), d.slowClone)
	return list.volumeConditions(metapb.Condition_WARNING, "also taking a long time to create", "Check the listed volumes first: the cause is usually the same.")
}

// slowReverts lists the first reverts that have been pending for too long.
func (d *diagnoser) slowReverts() []*metapb.Condition {
	return d.listVolumes(causeKey{kind: revertSlow}, true, d.View.Reverting(), d.slowRevert).list
}

// loadConditions lists the volumes that a restore or an import has yet to fill.
func (d *diagnoser) loadConditions() []*metapb.Condition {
	var list namedList
	for vol := range d.View.Restoring() {
		l := vol.GetLoad()
		if isFollowing(vol) || !query.Live(d.View, vol) {
			continue
		}
		// These must not hide behind those that proceed.
		stopped := l.GetSuspended() || l.GetFailure() != "" || l.GetStandby().GetStopped()
		list.addVolume(d.ofVolumes(loading, strconv.FormatBool(stopped)), vol, false, func() *metapb.Condition { return d.loadCondition(vol) })
	}
	return list.volumeConditions(metapb.Condition_WARNING, "also still being restored or imported", "See `gabion volume list`.")
}

// slowClone explains why a clone is still pending after slowAfter.
func (in *Input) slowClone(vol *metapb.Volume) *metapb.Condition {
	age := in.Now.Sub(time.Unix(0, vol.GetCreatedAt()))
	if age < slowAfter {
		return nil
	}
	from := in.Holdup(vol).GetSource()
	source := query.ID(from.GetVolumeId())
	node, waits := in.View.Grant(source).GetNode(), "it is still being created from volume "+from.GetVolumeName()
	if g := from.GetGroup(); g != nil {
		waits = fmt.Sprintf("group snapshot %s still waits for volume %s", g.GetName(), from.GetVolumeName())
	}
	remedy := fmt.Sprintf("If this persists, check `gabion events` and the log of node %s, the source's primary.", node)
	if why := in.View.MayClone(source); why != nil {
		remedy = NameDisks(in.View, strings.TrimPrefix(why.Error(), block.ErrPrecondition.Error()+": ")) + "."
	} else if !in.Nodes.Up(node) {
		remedy = fmt.Sprintf("Node %s, the source's primary, is down. Repeat the create request so that another node takes over, if one can.", node)
	}
	return volumeCondition(metapb.Condition_WARNING, vol,
		fmt.Sprintf("The volume is not ready: %s after %s.", waits, age.Round(time.Second)), remedy)
}

// Holdup returns the pending clone whose source most likely delays a given one. That is the clone
// itself, unless it is a member of a group snapshot.
func (in *Input) Holdup(clone *metapb.Volume) *metapb.Volume {
	suspicion := func(member *metapb.Volume) int {
		source := query.ID(member.GetSource().GetVolumeId())
		switch node := in.View.Grant(source).GetNode(); {
		case node == "":
			return 0
		case !in.Nodes.Up(node):
			return 5
		case slices.ContainsFunc(in.View.Replicas(source), func(m *metapb.Replica) bool {
			return m.GetState() == metapb.Replica_IN && in.whyUnusable(query.Disk(in.View, m.GetDiskId())) != ""
		}):
			return 4
		case len(in.reportsOn(in.View.Volume(source))) > 0:
			return 3
		case !member.GetSource().GetGroup().GetFinished():
			return 2
		}
		return 1
	}
	candidates := append([]*metapb.Volume{clone}, in.View.Group(clone.GetSource().GetGroup().GetName())...)
	return slices.MaxFunc(candidates, func(a, b *metapb.Volume) int { return suspicion(a) - suspicion(b) })
}

// slowRevert explains why a revert is still pending after slowAfter.
func (in *Input) slowRevert(vol *metapb.Volume) *metapb.Condition {
	r := vol.GetRevert()
	age := in.Now.Sub(time.Unix(0, r.GetRequestedAt()))
	_, snapshot, err := query.VolumeByID(in.View, r.GetSnapshotId())
	if age < slowAfter || err != nil {
		return nil
	}
	return volumeCondition(metapb.Condition_WARNING, vol,
		fmt.Sprintf("The volume cannot be used: it is still being reverted to snapshot %s after %s. Node %s clones the snapshot; %s.",
			r.GetSnapshotName(), age.Round(time.Second), cmp.Or(in.View.Grant(snapshot).GetNode(), "none"), in.Delay(snapshot)),
		"If this persists, check `gabion events`, or revert to another snapshot.")
}

// loadCondition explains why a volume with an unfinished load cannot be used.
func (in *Input) loadCondition(vol *metapb.Volume) *metapb.Condition {
	if vol.Filling() {
		return in.fillCondition(vol)
	}
	if !vol.Loading() || isFollowing(vol) {
		return nil
	}
	if vol.Standby() != nil {
		return in.standbyCondition(vol)
	}
	l := vol.GetLoad()
	remedy := "Wait for the command that loads it. If that has ended, repeat it to resume, or delete the volume."
	if l.GetTarget() != "" && l.GetPermanent() {
		remedy = "The cluster has given up. Delete the volume, and restore again when the cause is removed."
	} else if l.GetTarget() != "" {
		remedy = "The cluster keeps trying to restore it. To give up, delete the volume."
	}
	problem := fmt.Sprintf("The volume is not ready: it is being loaded from %s (%s of %s).",
		l.Content(), block.FormatSize(vol.Loaded()), block.FormatSize(vol.GetSize()))
	switch {
	case l.GetSuspended() && l.GetLive():
		problem = fmt.Sprintf("The volume is not ready: a quorum recovery has ended its live restore from %s. Clients may have written to it.", l.Content())
		remedy = fmt.Sprintf("To save their writes, run `gabion volume release %s`; what was not restored then reads as zeros. Otherwise delete the volume.", vol.GetId())
	case l.GetSuspended():
		problem = fmt.Sprintf("The volume is not ready: the recovered metadata does not say whether loading it from %s had finished.", l.Content())
		remedy = fmt.Sprintf("If it had, run `gabion volume release %s`. Otherwise delete the volume and load it again, or revert it if the restore was in place.", vol.GetId())
	case l.GetFailure() != "":
		problem = fmt.Sprintf("The volume is not ready: loading it from %s failed: %s.", l.Content(), NameDisks(in.View, l.GetFailure()))
	}
	if vol.GetOverwrite().GetRunning() {
		remedy = overwriteRemedy(vol)
	}
	return volumeCondition(metapb.Condition_WARNING, vol, problem, remedy)
}

// fillCondition shows the progress of a live restore, and that the volume depends on its backup.
func (in *Input) fillCondition(vol *metapb.Volume) *metapb.Condition {
	l := vol.GetLoad()
	problem := fmt.Sprintf("The volume can be used, but still needs %s for %s of %s. Its snapshots and backups wait.",
		l.Content(), block.FormatSize(vol.Missing().Bytes()), block.FormatSize(l.GetOffset()))
	if l.GetFailure() == "" {
		return volumeCondition(metapb.Condition_WARNING, vol, problem, "Keep the target reachable from every server until the restore has finished.")
	}
	effect, remedy := "may wait", "Remove the cause; the restore continues by itself."
	if l.GetPermanent() {
		effect, remedy = "fail", "Put the damaged objects back, overwrite their blocks, or restore another backup. "+
			fmt.Sprintf("To accept zeros for all that is missing, run `gabion volume release %s`.", vol.GetId())
	}
	return volumeCondition(metapb.Condition_ERROR, vol, fmt.Sprintf("%s Requests for some of that data %s: %s.", problem, effect, NameDisks(in.View, l.GetFailure())), remedy)
}

// unclaimedConditions lists the volumes that a new claim would get, so that none is forgotten.
func (d *diagnoser) unclaimedConditions() []*metapb.Condition {
	list := d.listVolumes(causeKey{kind: awaitsClaim}, false, d.View.Unclaimed(), d.unclaimedCondition)
	return list.volumeConditions(metapb.Condition_WARNING, "also waiting for a claim", "Create the claims.")
}

func (d *diagnoser) unclaimedCondition(vol *metapb.Volume) *metapb.Condition {
	return volumeCondition(metapb.Condition_WARNING, vol, "It was undeleted or assigned, and the next claim called "+vol.GetClaim().Text()+" gets it.",
		"Create the claim and start its pod, or "+remedy.EndWait(vol.GetId())+".")
}

// overwriteRemedy is the advice for an unfinished restore in place.
func overwriteRemedy(vol *metapb.Volume) string {
	const again = "restore a backup with --in-place --discard"
	o := vol.GetOverwrite()
	old := fmt.Sprintf("For the old content, run `gabion snapshot revert %s %s`.", vol.GetId(), o.GetSnapshotId())
	if o.GetDiscarded() {
		old = "Its old content was discarded: to start over, " + again + "."
	}
	switch l := vol.GetLoad(); {
	case l.GetSuspended():
		return fmt.Sprintf("If it had, run `gabion volume release %s`. %s", vol.GetId(), old)
	case l.GetPermanent() && o.GetDiscarded():
		return old + " Otherwise delete the volume."
	case l.GetPermanent():
		return "The cluster is giving the volume its old content back. " + old + " It says why if that is not possible; then " + again + "."
	case l.GetTarget() != "":
		return "The cluster keeps trying to restore it. " + old
	}
	return "Wait for the command that restores it, or repeat that to resume. " + old
}

// hardware is what the cluster has to place new data on. Nodes that are down and disks that have
// failed count, because they have causes of their own.
type hardware struct {
	view         *metadata.View
	nodes        map[diskClass]map[string]bool // that have a disk of the class
	smallestFile int64                         // the lowest file size limit of any disk
}

// diskClass selects disks by rack and type; an empty field matches any.
type diskClass struct{ rack, diskType string }

// classOf returns the disks that a volume's policy allows.
func classOf(vol *metapb.Volume) diskClass {
	return diskClass{query.RequiredRack(vol), vol.Wanted().GetDiskType()}
}

func hardwareOf(v *metadata.View) hardware { return hardwareAmong(v, v.Disks()) }

// hardwareAmong considers only some of the disks.
func hardwareAmong(v *metadata.View, disks []*metapb.Disk) hardware {
	h := hardware{v, map[diskClass]map[string]bool{}, block.MaxVolumeSize}
	for _, d := range disks {
		if d.GetNode() == "" && !query.AwaitsSuccessor(v, d) {
			continue
		}
		h.smallestFile = min(h.smallestFile, placement.MaxFileSize(d))
		rack, diskType := v.Node(d.LastNode()).GetRack(), placement.DiskType(d)
		for _, class := range []diskClass{{}, {rack, ""}, {"", diskType}, {rack, diskType}} {
			if h.nodes[class] == nil {
				h.nodes[class] = map[string]bool{}
			}
			h.nodes[class][d.LastNode()] = true
		}
	}
	return h
}

// unplaceable returns the reason why a write to an unallocated range of a volume will not succeed,
// or nil. The planner cannot tell, because it sees only allocated data.
func (h hardware) unplaceable(vol *metapb.Volume) *metapb.Condition {
	class, replicas := classOf(vol), int(vol.Wanted().GetReplicas())
	nodes := len(h.nodes[class])
	if vol.GetSnapshot() || nodes >= replicas && vol.GetWantedSize() <= h.smallestFile {
		return nil
	}
	id := query.ID(vol.GetId())
	if nodes < replicas && len(h.view.Replicas(id)) == 0 && !vol.GetSource().GetPending() {
		return volumeCondition(metapb.Condition_WARNING, vol,
			fmt.Sprintf("It cannot be written: it needs %s with a disk%s, and the cluster has %d.", text.Count(replicas, "node"), class, nodes),
			"Add nodes or disks"+h.policyAdvice(vol, class)+".")
	}
	if err := query.CheckLastExtentGroup(h.view, id, vol.GetWantedSize()); err != nil {
		return volumeCondition(metapb.Condition_WARNING, vol,
			fmt.Sprintf("It cannot grow to %s, and is served at its present size.", block.FormatSize(vol.GetWantedSize())), fmt.Sprintf("It is %v.", err))
	}
	if err := query.CheckFileSize(h.view, vol); err != nil {
		return volumeCondition(metapb.Condition_WARNING, vol, "Writes near its end will fail, because too few disks can hold a file of its size.", fmt.Sprintf("It is %v.", err))
	}
	return nil
}

// policyAdvice continues a sentence with a change of policy that makes a volume fit, if there is one.
func (h hardware) policyAdvice(vol *metapb.Volume, class diskClass) string {
	switch nodes := len(h.nodes[class]); {
	case len(h.nodes[diskClass{rack: class.rack}]) >= int(vol.Wanted().GetReplicas()):
		return fmt.Sprintf(", or allow other disks with `gabion volume set %s --type any`", vol.GetId())
	case nodes > 0:
		return fmt.Sprintf(", or accept fewer replicas with `gabion volume set %s --replicas %d`", vol.GetId(), nodes)
	}
	return ""
}

// String describes the class, to follow the word "disk".
func (c diskClass) String() (s string) {
	if c.diskType != "" {
		s = fmt.Sprintf(" of type %q", c.diskType)
	}
	if c.rack != "" {
		s += fmt.Sprintf(" in rack %q", c.rack)
	}
	return s
}

// unplaceableConditions lists the volumes that the cluster's hardware can no longer hold.
func (d *diagnoser) unplaceableConditions() []*metapb.Condition {
	volumes := slices.Values(d.View.Volumes(metadata.Position{}, 0))
	list := d.listVolumes(causeKey{kind: policyUnmet}, false, volumes, hardwareOf(d.View).unplaceable)
	return list.conditions("unplaceable volume", "Resolve the listed ones first.")
}

// recoveryConditions lists the volumes that a quorum recovery keeps closed.
func (d *diagnoser) recoveryConditions() []*metapb.Condition {
	var list namedList
	for _, vol := range d.View.Closed("", 0) {
		list.addVolume(d.ofVolumes(volumeClosed, ""), vol, true, func() *metapb.Condition { return d.closedCondition(vol) })
	}
	return list.volumeConditions(metapb.Condition_ERROR, "closed by the quorum recovery", "`gabion recovery status` lists them.")
}

func (in *Input) closedCondition(vol *metapb.Volume) *metapb.Condition {
	c := in.Inventory.Assess(in.View, query.ID(vol.GetId())).ClosedVolume
	problem, remedy := ExplainClosed(in.View, c, in.UnlistedDisks)
	return volumeCondition(metapb.Condition_ERROR, vol, "The quorum recovery keeps it closed. "+problem, remedy)
}

// disksInCommand keeps a remedy within maxTextBytes. With more, the command itself lists the disks.
const disksInCommand = 32

// ExplainClosed says why a volume is closed, and what an operator can do. It gives no advice while
// disks are pending, because those may hold the volume.
func ExplainClosed(v *metadata.View, c *metapb.ClosedVolume, pending int) (problem, remedy string) {
	if pending > 0 {
		return "The leader is still listing " + text.Count(pending, "disk") + ".", "Check again in a moment."
	}
	const allJoined = "Start all servers with all their disks, also those added after the metadata backup."
	accept := "`gabion recovery accept-loss " + c.GetId() + "`"
	if ids := c.GetMissingDisks(); len(ids) > 0 && len(ids) <= disksInCommand {
		// Without the equals sign, NameDisks would rewrite the first id.
		accept = fmt.Sprintf("`gabion recovery accept-loss %s --disk=%s`", c.GetId(), strings.Join(ids, ","))
	}
	switch c.GetState() {
	case metapb.ClosedVolume_PROVEN:
		return "Its disks prove its content, and it is being opened.", "If this persists, check the log of the leader."
	case metapb.ClosedVolume_WAITING:
		problem = "The other disks have all its flushed writes."
		if c.GetDoubtfulBytes() > 0 {
			problem = "The other disks do not prove " + block.FormatSize(c.GetDoubtfulBytes()) + " of it."
		}
		remedy = "Start a server with the missing disks. If they will not return, " + accept + " shows what would be lost, and asks before it opens the volume."
		if c.GetNoReplica() {
			problem, remedy = "No other disk has data of it.", "Start a server with the missing disks. If they will not return, delete the volume."
		}
	case metapb.ClosedVolume_UNPROVEN:
		problem = fmt.Sprintf("A replica or its layout record is lost or outdated, so %s of it may lack writes.", block.FormatSize(c.GetDoubtfulBytes()))
		remedy = allJoined + " Then " + accept + " continues from the best replicas."
	case metapb.ClosedVolume_UNRECORDED:
		problem = "Its replicas have no layout records, and the recovered metadata may not know which are in sync."
		remedy = allJoined + " Then run " + accept + ", and name with --disk any replica that you know was marked out."
	case metapb.ClosedVolume_BLANK:
		problem = "No inventoried disk has data of it: it is empty, was deleted, or was written on other disks."
		remedy = allJoined + " Then delete it, or open it as an empty volume with " + accept + "."
	case metapb.ClosedVolume_REVERTING:
		problem = "It was being reverted, and no inventoried disk has the result."
		remedy = allJoined + " When the snapshot is open, " + accept + " repeats the revert."
	default:
		problem = "No inventoried disk has data of it: it was deleted, never finished, or is on other disks."
		remedy = allJoined + " If it is still not found, run `gabion volume delete " + c.GetId() + "`."
		if v.Volume(query.ID(c.GetId())).GetSnapshot() {
			remedy = allJoined + " If it is still not found, run `gabion snapshot delete " + c.GetId() + "`."
		}
	}
	var missing []string
	for _, id := range c.GetMissingDisks() {
		missing = append(missing, diskName(v, id))
	}
	if missing != nil {
		problem = "Not inventoried: disk " + text.FirstFew(missing, itemsNamed) + ". " + problem
	}
	return problem, remedy
}

// Corrupting reports whether a disk has reached the limit of incidents.
func (in *Input) Corrupting(d *metapb.Disk) bool {
	return leader.Corrupting(d, in.CorruptionLimit, in.Now)
}

func (d *diagnoser) integrityConditions() []*metapb.Condition {
	var damaged, corrupting, overdue namedList
	v := d.View
	for id, vol := range v.Scrubbable() {
		if v.Reclaimable(id) {
			continue
		}
		if vol.GetIntegrity().GetDamage() != nil {
			damaged.addVolume(d.ofVolumes(volumeDamaged, ""), vol, false, func() *metapb.Condition { return d.damageCondition(vol) })
		}
		if d.ScrubOverdue(vol) {
			overdue.addVolume(d.ofVolumes(scrubOverdue, ""), vol, false, func() *metapb.Condition { return d.overdueCondition(vol) })
		}
	}
	for _, disk := range v.Disks() {
		if d.Corrupting(disk) {
			c := d.corruptionCondition(disk)
			d.ofDisk(diskCorrupting, disk).explains(c)
			corrupting.add(func() *metapb.Condition { return c })
		}
	}
	list := damaged.conditions("damaged volume", "Resolve the listed ones first.")
	list = append(list, corrupting.conditions("corrupting disk", "See `gabion disk list`.")...)
	return append(list, overdue.conditions("overdue scrub", "If the scrubs cannot keep up, raise --scrub-interval.")...)
}

func (in *Input) volumeIntegrity(vol *metapb.Volume) (list []*metapb.Condition) {
	if vol.GetIntegrity().GetDamage() != nil {
		list = append(list, in.damageCondition(vol))
	}
	if in.ScrubOverdue(vol) {
		list = append(list, in.overdueCondition(vol))
	}
	return list
}

func (in *Input) damageCondition(vol *metapb.Volume) *metapb.Condition {
	remedy := fmt.Sprintf("Overwrite the damaged ranges or restore them from a backup, then run `gabion volume scrub %s`, which lists those that remain.", vol.GetId())
	if vol.GetSnapshot() {
		remedy = fmt.Sprintf("A snapshot cannot be overwritten: `gabion volume scrub %s` lists the damaged ranges. Delete it when its other data is no longer needed.", vol.GetId())
	}
	detail := cmp.Or(in.quote(vol.GetIntegrity().GetDamage().GetMessage()), "its primary gave no details")
	c := volumeCondition(metapb.Condition_ERROR, vol, fmt.Sprintf("It has damaged data that cannot be repaired: %s.", detail), remedy)
	c.Damage = true
	return c
}

// ScrubOverdue reports whether a volume has gone too long without a scrub. Time without checksums
// does not count.
func (in *Input) ScrubOverdue(vol *metapb.Volume) bool {
	return in.ScrubInterval > 0 && vol.GetPolicy().WantsChecksums() && !in.Now.Before(in.ScrubOverdueAt(vol))
}

// ScrubOverdueAt returns when ScrubOverdue begins to hold, if the volume has scheduled scrubs.
func (in *Input) ScrubOverdueAt(vol *metapb.Volume) time.Time {
	return leader.ScrubDeadline(vol, in.ScrubInterval).Add(time.Nanosecond)
}

func (in *Input) overdueCondition(vol *metapb.Volume) *metapb.Condition {
	remedy := fmt.Sprintf("Scheduled scrubs wait for other scrubs, and while a volume is degraded or moving. `gabion volume scrub %s` starts one now.", vol.GetId())
	if vol.GetIntegrity().GetRunning() != nil {
		remedy = fmt.Sprintf("A scrub is running: `gabion volume scrub %s` shows its progress.", vol.GetId())
	}
	return volumeCondition(metapb.Condition_WARNING, vol,
		fmt.Sprintf("Its scrub is overdue: none has finished for more than twice the --scrub-interval of %v.", in.ScrubInterval), remedy)
}

func (in *Input) corruptionCondition(d *metapb.Disk) *metapb.Condition {
	remedy := "Its data moves to other disks automatically. Replace the disk once it is empty."
	if obstacle := in.DrainObstacles[d.GetId()]; obstacle != "" {
		remedy = fmt.Sprintf("Replace it: %s. It is not drained automatically, because %s.", in.replacement(d), obstacle)
	}
	incidents := text.Count(leader.Incidents(d, in.Now), "incident")
	return condition(metapb.Condition_WARNING, "disk "+d.GetId(), fmt.Sprintf("Disk %s keeps corrupting data: it had %s in the last 7 days.%s", metadata.DiskName(d), incidents, drive(d)), remedy)
}

// shareConditions lists the shared file systems that have a problem.
func (d *diagnoser) shareConditions() []*metapb.Condition {
	var list namedList
	for vol := range d.View.Shared() {
		if p, ok := d.Shares[vol.GetId()]; ok {
			list.addVolume(d.ofVolumes(exportProblem, ""), vol, p.Blocked, func() *metapb.Condition { return d.shareCondition(vol) })
		}
	}
	return list.volumeConditions(metapb.Condition_WARNING, "also affected by a problem with NFS", "See `gabion volume list`.")
}

// shareCondition returns the problem of a volume's shared file system, or nil.
func (in *Input) shareCondition(vol *metapb.Volume) *metapb.Condition {
	p, ok := in.Shares[vol.GetId()]
	if !ok || vol.GetShare() == nil {
		return nil
	}
	severity, remedy := metapb.Condition_WARNING, "Check the log of the node plugin there."
	if p.Blocked {
		severity, remedy = metapb.Condition_ERROR, "I/O waits, and resumes automatically. Check the node plugins of the nodes that use the volume, and the network between them."
	}
	return volumeCondition(severity, vol, NameDisks(in.View, p.Text)+".", remedy)
}

// isFollowing reports whether a volume is a standby that can be promoted, and has no problem.
func isFollowing(vol *metapb.Volume) bool {
	s, l := vol.Standby(), vol.GetLoad()
	return s.GetApplied() != nil && !s.GetStopped() && !l.GetSuspended() && l.GetFailure() == ""
}

// standbyCondition explains why a standby does not follow its source, or cannot be promoted yet.
func (in *Input) standbyCondition(vol *metapb.Volume) *metapb.Condition {
	l, id := vol.GetLoad(), vol.GetId()
	problem, remedy := "The standby cannot be promoted yet: it is applying its first backup.", "Wait, or delete the volume to give up."
	switch {
	case l.GetSuspended():
		problem = "The standby has stopped: the recovered metadata does not say whether it had been promoted."
		remedy = fmt.Sprintf("If it had, run `gabion volume release %s`. Otherwise clone the snapshot that `gabion volume show %[1]s` names, or delete it and create it again.", id)
	case l.GetStandby().GetStopped():
		problem, remedy = "The standby has stopped: its promotion has not finished.", fmt.Sprintf("Repeat `gabion standby promote %s`.", id)
	case l.GetFailure() != "":
		problem = fmt.Sprintf("The standby cannot follow its source: %s.", NameDisks(in.View, l.GetFailure()))
		remedy = "The cluster keeps trying. `gabion standby list` shows the backup that a promotion would use."
	}
	return volumeCondition(metapb.Condition_WARNING, vol, problem, remedy)
}
