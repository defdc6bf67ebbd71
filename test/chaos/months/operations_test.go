package months

import (
	"cmp"
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// operation is something that a user, an operator or the hardware does.
type operation struct {
	name     string
	cards    int // how often it is in the deck
	when     timing
	do       func(*world)
	commands string // those that it is responsible for, separated by commas
}

type timing bool

const (
	anyTime timing = false
	// alone is for operations that need all servers, or that draw others while they last.
	alone timing = true
)

func operations() []operation {
	return []operation{
		{"update", 5, anyTime, on(isVolume, (*world).update), "attach, Controller/ControllerPublishVolume"},
		{"rewrite", 4, anyTime, on(isVolume, (*world).rewrite), ""},
		{"trim", 4, anyTime, on(isVolume, (*world).trim), ""},
		{"read", 1, anyTime, on(isVolume, (*world).verify), ""},

		{"create", 2, anyTime, (*world).create, "volume create, Controller/CreateVolume"},
		{"recreate", 2, anyTime, on(isVolume, (*world).recreate), "detach, Controller/ControllerUnpublishVolume"},
		{"delete", 1, anyTime, on(isVolume, (*world).delete), "volume delete, Controller/DeleteVolume"},
		{"delete by mistake", 1, anyTime, on(isVolume, (*world).deleteByMistake), ""},
		{"undelete", 1, anyTime, on(isDeleted, (*world).undelete), "volume undelete"},
		{"assign", 1, anyTime, on(isVolume, (*world).assign), "volume assign"},
		{"purge", 1, anyTime, on(isDeleted, (*world).purge), "volume purge"},
		{"resize", 2, anyTime, on(isVolume, (*world).resize), "volume resize, Controller/ControllerExpandVolume"},
		{"set replicas", 2, anyTime, on(isVolume, (*world).setReplicas), "volume set, Controller/ControllerModifyVolume"},
		{"set preallocation", 1, anyTime, on(isVolume, (*world).setPreallocation), ""},
		{"schedule snapshots", 1, anyTime, on(isVolume, (*world).scheduleSnapshots), ""},
		{"move the primary", 1, anyTime, on(isVolume, (*world).movePrimary), "volume move"},
		{"scrub", 1, anyTime, on(isVolume, (*world).scrub), "volume scrub"},
		{"export and import", 1, anyTime, on(isVolume, (*world).exportAndImport), "volume export, volume import"},
		{"slip", 1, anyTime, on(isVolume, (*world).slip), "volume release, recovery accept-loss"},

		{"snapshot", 3, anyTime, on(isVolume, func(w *world, v *volume) { w.snapshot(v) }), "snapshot create, Controller/CreateSnapshot"},
		{"delete a snapshot", 2, anyTime, on(isSnapshot, (*world).retireSnapshot), "snapshot delete, Controller/DeleteSnapshot"},
		{"revert", 2, anyTime, on(isVolume, (*world).revert), "snapshot revert"},
		{"clone", 2, anyTime, on(isLive, func(w *world, v *volume) { w.clone(v, w.oneIn(2)) }), ""},
		{"data mover", 2, anyTime, on(isVolume, (*world).moveData), ""},
		{"group", 1, anyTime, (*world).groupByCLI, "snapshot group create, snapshot group restore, snapshot group delete"},
		{"group by CSI", 1, anyTime, (*world).groupByCSI, "GroupController/CreateVolumeGroupSnapshot, GroupController/DeleteVolumeGroupSnapshot"},

		{"back up", 2, anyTime, on(isVolume, func(w *world, v *volume) { w.backUp(v) }), "backup create"},
		{"delete a backup", 1, anyTime, (*world).deleteBackup, "backup verify, backup delete"},
		{"restore", 2, anyTime, on(isVolume, (*world).restore), "backup restore"},
		{"restore live", 2, alone, on(isVolume, (*world).restoreLive), ""},
		{"restore all", 1, alone, (*world).restoreAll, ""},
		{"attach a backup", 1, anyTime, on(isVolume, (*world).attachBackup), "backup attach"},
		{"restore in place", 3, anyTime, on(isVolume, (*world).damageAndRestore), ""},
		{"upgrade the repository", 1, anyTime, (*world).upgradeRepository, "backup upgrade"},
		{"standby", 1, anyTime, on(hasNoRival, (*world).standby), "standby create, standby promote"},
		{"backup policy", 1, anyTime, (*world).changeBackupPolicy, "backup policy set, backup policy delete"},

		{"drain", 1, anyTime, (*world).drain, "disk drain"},
		{"vacate", 1, anyTime, (*world).vacate, "node vacate"},
		{"tune", 1, anyTime, (*world).tune, "disk set, rebalance pause, rebalance resume, rebalance limit"},
		{"credentials", 1, anyTime, (*world).changeCredentials, "credentials create, credentials renew, credentials revoke, token create, token revoke, tls set"},
		{"TLS", 1, alone, (*world).changeTLS, "tls allow-plain, tls enable, tls require, tls rotate-ca"},
		{"cordon", 1, alone, (*world).cordon, "node cordon, node uncordon"},
		{"swap a disk", 1, alone, (*world).swapDisk, "disk add, disk remove"},

		{"crowded disk", 1, alone, (*world).crowdDisk, ""},
		{"full disk", 1, alone, (*world).fillDisk, ""},
		{"server away", 1, alone, (*world).serverAway, "maintenance start, maintenance end, node readmit"},
		{"dead disk", 1, alone, (*world).deadDisk, "disk replace"},
		{"dead machine", 1, alone, (*world).deadMachine, "node drain, node remove"},
		{"stale replica", 1, alone, (*world).staleReplica, "volume declare-lost"},
		{"target: damaged objects", 1, alone, withTarget((*world).damageObjects), ""},
		{"target: lost repository", 1, alone, withTarget((*world).loseRepository), "backup init"},
		{"target: missing share", 1, alone, withTarget((*world).loseShare), ""},
		{"audit", 3, alone, (*world).audit, ""},
	}
}

// readOnly has the commands and calls that change nothing in the cluster.
const readOnly = `backup list, backup policy list, completion bash, completion fish, completion powershell,
	completion zsh, credentials list, csi check-uninstall, disk list, doctor, events, metadata backup,
	node list, node ready, node show, recovery status, rescue assemble, rescue list, snapshot diff,
	snapshot group list, snapshot list, standby list, status, support-bundle, tls status, top, ui,
	version, volume deleted, volume list, volume map, volume show,
	Controller/ControllerGetCapabilities, Controller/ControllerGetVolume, Controller/ControllerGetVolumeHealth,
	Controller/ControllerGetNodeInfo, Controller/ControllerListVolumeHealth, Controller/GetCapacity, Controller/GetSnapshot,
	Controller/ListSnapshots, Controller/ListVolumes, Controller/ValidateVolumeCapabilities,
	GroupController/GetVolumeGroupSnapshot, GroupController/GroupControllerGetCapabilities,
	Identity/GetPluginCapabilities, Identity/GetPluginInfo, Identity/Probe,
	Node/NodeGetCapabilities, Node/NodeGetInfo, Node/NodeGetStorageHealth, Node/NodeGetVolumeHealth,
	Node/NodeGetVolumeStats, SnapshotMetadata/GetMetadataAllocated, SnapshotMetadata/GetMetadataDelta`

// excluded has the others that no operation draws, by reason.
var excluded = map[string]string{
	"they start servers, as the run itself does": "server, demo",
	"they need a kernel nbd device; see make vm": `attachd, Node/NodeStageVolume, Node/NodeUnstageVolume,
		Node/NodePublishVolume, Node/NodeUnpublishVolume, Node/NodeExpandVolume`,
	"they manage a host's raw devices, and call no server":                         "disk prepare, disk keeper, disk hold, disk forget",
	"it needs all servers stopped, and revokes every attachment; see make backups": "metadata recover",
}

func splitCommands(list string) (commands []string) {
	for command := range strings.SplitSeq(list, ",") {
		if command = strings.TrimSpace(command); command != "" {
			commands = append(commands, command)
		}
	}
	return commands
}

func drawnCommands() (commands []string) {
	for _, op := range operations() {
		commands = append(commands, splitCommands(op.commands)...)
	}
	return commands
}

func isLive(v *volume) bool     { return !v.deleted }
func isDeleted(v *volume) bool  { return v.deleted }
func isSnapshot(v *volume) bool { return v.source != nil }
func isVolume(v *volume) bool   { return isLive(v) && !isSnapshot(v) }
func hasNoRival(v *volume) bool { return isVolume(v) && !v.standby && !v.followed }

// on makes an operation of something that is done to one volume of a kind, if there is any.
func on(kind func(*volume) bool, do func(*world, *volume)) func(*world) {
	return func(w *world) {
		if v := w.pick(kind); v != nil {
			do(w, v)
		}
	}
}

// usable returns the volumes of a kind that have a working replica.
func (w *world) usable(kind func(*volume) bool) []*volume {
	return those(w.volumes, func(v *volume) bool { return !v.neighbour && kind(v) && w.seen.find(v.id).available() })
}

// pick returns one of them, or nil.
func (w *world) pick(kind func(*volume) bool) *volume {
	all := w.usable(kind)
	inFocus := those(all, func(v *volume) bool { return slices.Contains(w.seen.find(v.id).disks, w.focus) })
	return cmp.Or(oneOf(w, inFocus...), oneOf(w, all...))
}

// liveOn runs the next n operations, unless the time is over.
func (w *world) liveOn(n int) {
	for ; n > 0 && !w.over(); n-- {
		w.steer()
		w.perform(w.draw())
	}
}

// draw takes the next operation that may run now from a shuffled deck, so that none is left out.
func (w *world) draw() operation {
	selected, err := regexp.Compile(*onlyFlag)
	w.Must(err)
	for {
		if i := slices.IndexFunc(w.deck, func(op operation) bool { return op.when == anyTime || len(w.doing) == 0 }); i >= 0 {
			op := w.deck[i]
			w.deck = slices.Delete(w.deck, i, i+1)
			return op
		}
		fresh := operations()[:1] // whatever is selected, one operation can run at any time
		for _, op := range operations() {
			if selected.MatchString(op.name) {
				fresh = append(fresh, slices.Repeat([]operation{op}, op.cards)...)
			}
		}
		w.dealer.Shuffle(len(fresh), reflect.Swapper(fresh))
		w.deck = append(w.deck, fresh...)
	}
}

func (w *world) perform(op operation) {
	w.doing = append(w.doing, op.name)
	w.Note("== %s%s", strings.Join(w.doing, " > "), w.describeDisks())
	if op.when == alone {
		w.Report("%s", op.name)
	}
	op.do(w)
	w.await(finishes, w.listsMatch)
	w.doing, w.demand = w.doing[:len(w.doing)-1], 0
	w.operations++
	for _, d := range those(w.disks, (*disk).works) {
		w.levels = append(w.levels, float64(d.used())/float64(d.capacity))
	}
}
