package space

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// This file decides which items yield. DESIGN.md has the table.

// WorthFreeing returns the fewest bytes that count as making room on a disk of some capacity.
func WorthFreeing(capacity int64) int64 { return min(1<<20, capacity/100) }

// Routine returns the items that a disk gives up without a request, because its data and its
// reservations exceed a mark. They may be on other disks; see fullestFirst.
func (a *Account) Routine(d *metapb.Disk) []Item {
	fs := a.fileSystems[d.GetId()]
	expected := Used(d) + a.reserved[fs][forReplica]
	for _, rule := range []struct {
		applies bool
		level   float64
		most    Kind
	}{
		{true, fill.HighWater, SurplusReplica},
		{a.preallocating[fs], fill.HighWater, LastReplica},
		{a.preallocating[fs], fill.HighWater + fill.Margin, LastReplica},
		{a.Of(d).Reserved > 0, copyLevel, LastReplica},
		{true, fill.Limit, LastReplica},
	} {
		if excess := expected - fill.Bytes(d.GetCapacity(), rule.level); rule.applies && excess > 0 {
			if items := chooseBy(upTo(a.offered(d), rule.most), excess, func(it Item) int64 { return it.Bytes + it.lent }); len(items) > 0 {
				return a.fullestFirst(d, items)
			}
		}
	}
	return nil
}

// fullestFirst replaces each surplus replica on a disk by that of the same extent groups on the
// fullest disk. The last replica thus stays where there is most room.
func (a *Account) fullestFirst(d *metapb.Disk, items []Item) []Item {
	level := func(d *metapb.Disk) float64 {
		fs := a.fileSystems[d.GetId()]
		return float64(Used(d)+a.reserved[fs][forReplica]-a.freeing[fs]) / float64(max(d.GetCapacity(), 1))
	}
	for i, it := range items {
		sets, most := a.view.Layout(query.ID(it.Volume.GetId())).Sets, level(d)
		for _, other := range a.byVolume[it.Volume.GetId()] {
			together := func(set metadata.ReplicaSet) bool {
				return slices.Contains(set.Disks, it.Disk) && slices.Contains(set.Disks, other.Disk)
			}
			if it.Kind != SurplusReplica || other.Kind != SurplusReplica || !a.usable[other.Disk] || !slices.ContainsFunc(sets, together) {
				continue
			}
			if fuller := level(a.Disk(other.Disk)); fuller > most {
				items[i], most = other, fuller
			}
		}
	}
	return items
}

// Lower returns the items that bring a disk down to some used bytes, beside those that it is
// freeing already. It returns none if they cannot.
func (a *Account) Lower(d *metapb.Disk, used int64) []Item {
	if fs := a.fileSystems[d.GetId()]; a.usable[d.GetId()] {
		return choose(a.items[fs], Used(d)-a.freeing[fs]-used)
	}
	return nil
}

// Loss returns the most valuable kind among the items of Lower.
func (a *Account) Loss(d *metapb.Disk, used int64) (most Kind) {
	for _, it := range a.Lower(d, used) {
		most = max(most, it.Kind)
	}
	return most
}

// Spare returns the bytes that a disk is freeing, or can free without giving up a last replica.
func (a *Account) Spare(d *metapb.Disk) int64 {
	fs := a.fileSystems[d.GetId()]
	bytes := a.freeing[fs]
	for _, it := range upTo(a.items[fs], BackupSnapshot) {
		bytes += it.Bytes
	}
	return bytes
}

// Shortage returns the bytes that a disk must free before the work of an admitted need begins.
func (a *Account) Shortage(d *metapb.Disk, need Need) int64 {
	if need.Disks[d.GetId()] == 0 || !a.usable[d.GetId()] {
		return 0
	}
	return max(0, Used(d)+a.on(d, need.Disks)-fill.Bytes(d.GetCapacity(), copyLevel))
}

// ForNeed returns the items that end a disk's Shortage.
func (a *Account) ForNeed(d *metapb.Disk, need Need) []Item {
	return a.keeping(need.Source).Lower(d, Used(d)-a.Shortage(d, need))
}

// keeping returns a copy of the account in which a volume or snapshot is live, with all items that
// include it. The work that copies it is not in the state yet, so the survey cannot know.
func (a *Account) keeping(id string) *Account {
	other, survey := *a, *a.Survey
	if other.Survey = &survey; id == "" {
		return &other
	}
	survey.items, survey.reclaimable = map[fileSystem][]Item{}, map[fileSystem]int64{}
	for fs, items := range a.items {
		survey.items[fs] = where(items, func(it Item) bool { return !slices.Contains(it.Images, id) })
		for _, it := range survey.items[fs] {
			survey.reclaimable[fs] += it.Bytes
		}
	}
	return &other
}

// ForWrite returns the items that yield to a write which a disk has refused, whatever the disk has
// reported since. The write needs at least some bytes.
func (a *Account) ForWrite(d *metapb.Disk, writer *metapb.Volume, least int64) []Item {
	all, worth := a.offered(d), max(least, WorthFreeing(d.GetCapacity()))
	enough := max(worth, d.GetCapacity()-fill.Bytes(d.GetCapacity(), fill.Limit))
	spare := upTo(all, BackupSnapshot)
	// These free little, but the write needs no space for the old content once they are gone.
	related := where(spare, func(it Item) bool {
		return least == 0 && a.view.Family(query.ID(it.Volume.GetId())) == a.view.Family(query.ID(writer.GetId()))
	})
	for _, items := range [][]Item{choose(spare, enough), related, choose(spare, worth), choose(all, enough)} {
		if len(items) > 0 {
			return items
		}
	}
	return choose(all, worth)
}

// ForAllocation returns the items that give one more node room for a new extent group of a volume.
// It returns none unless enough nodes can get room. freeing means that a suitable disk is making some.
func (a *Account) ForAllocation(writer *metapb.Volume) (items []Item, freeing bool) {
	extent, rack := a.view.Geometry().ExtentSize, query.RequiredRack(writer)
	withRoom, offers := map[string]bool{}, map[string][]Item{} // by node
	for _, d := range a.topology.Disks {
		switch node := d.GetNode(); {
		case !a.usable[d.GetId()], placement.Leaves(d), !placement.OfType(d, writer.Wanted()), rack != "" && a.view.Node(node).GetRack() != rack:
		case a.Freeing(d):
			withRoom[node], freeing = true, true
		case d.GetState() == metapb.Disk_ONLINE && d.GetAvailable() >= extent:
			withRoom[node] = true
		default:
			offers[node] = cheaper(offers[node], a.ForWrite(d, writer, max(1, extent-d.GetAvailable())))
		}
	}
	wanted, possible := int(writer.Wanted().GetReplicas()), len(withRoom)
	for node, offer := range offers {
		if len(offer) > 0 && !withRoom[node] {
			items, possible = cheaper(items, offer), possible+1
		}
	}
	if len(withRoom) >= wanted || possible < placement.MinReplicas(wanted) {
		return nil, freeing
	}
	return items, freeing
}

// cheaper returns the choice whose most valuable item yields first. An empty one is no choice.
func cheaper(a, b []Item) []Item {
	if len(a) == 0 || len(b) > 0 && yieldsFirst(b[len(b)-1], a[len(a)-1]) < 0 {
		return b
	}
	return a
}

// offered returns the items of a disk's file system, unless its figures cannot be trusted now.
func (a *Account) offered(d *metapb.Disk) []Item {
	if !a.usable[d.GetId()] || a.Freeing(d) {
		return nil
	}
	return a.items[a.fileSystems[d.GetId()]]
}

func upTo(items []Item, most Kind) []Item {
	return where(items, func(it Item) bool { return it.Kind <= most })
}

// choose returns the first items that free some bytes, without those that the others make
// unnecessary. It returns none if all of them together free too little.
func choose(items []Item, bytes int64) []Item {
	return chooseBy(items, bytes, func(it Item) int64 { return it.Bytes })
}

func chooseBy(items []Item, bytes int64, size func(Item) int64) (chosen []Item) {
	n := 0
	for ; n < len(items) && bytes > 0; n++ {
		bytes -= size(items[n])
	}
	if bytes > 0 {
		return nil
	}
	for _, it := range slices.Backward(items[:n]) {
		if bytes+size(it) <= 0 {
			bytes += size(it)
		} else {
			chosen = append(chosen, it)
		}
	}
	slices.Reverse(chosen)
	return chosen
}

// Obstructing returns the items of the volumes that cannot leave a disk, unless a live one is among
// them: then giving up the others would not empty it.
func (a *Account) Obstructing(d *metapb.Disk, stuck []block.VolumeID) []Item {
	ids := map[string]bool{}
	for _, id := range stuck {
		if ids[id.String()] = true; !a.view.Reclaimable(id) {
			return nil
		}
	}
	gone := d.GetNode() == "" || a.view.Node(d.GetNode()).GetDeparture().GetStage() == metapb.Departure_GONE
	return a.Evacuate(where(a.Items(d.GetId()), func(it Item) bool {
		stuck := it.Covers(func(id string) bool { return ids[id] })
		return stuck && (d.GetDrained() || d.GetLost() && (gone || it.Kind == BackupSnapshot))
	}))
}

// Evacuate returns how items can yield to a disk that leaves. A deleted volume loses only that
// replica if another disk has it, even on a node that is down. A last replica that cannot be read is
// left out, because what it lacks is not room.
func (a *Account) Evacuate(items []Item) (yielding []Item) {
	remains := func(disk string) bool {
		d := query.Disk(a.view, disk)
		return d.GetState() != metapb.Disk_FAILED && !d.GetLost()
	}
	for _, it := range items {
		if a.Retained(query.ID(it.Volume.GetId())) && !a.needed(it.Images, remains)[it.Disk] {
			it.Kind = SurplusReplica
		}
		if it.Kind == SurplusReplica || it.Kind == BackupSnapshot || a.usable[it.Disk] {
			yielding = append(yielding, it)
		}
	}
	return yielding
}
