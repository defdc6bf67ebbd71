package metadata

import "google.golang.org/protobuf/proto"

func checkLoad(v *View, vol *volume) error {
	l := vol.Load
	switch {
	case l == nil:
	case v.level < LevelBackups || vol.Source != nil && v.level < LevelReplacement || l.Content() == "":
		return broken("volume %q has the load %v and the source %v at level %d", vol.Name, l, vol.Source, v.level)
	case l.Offset < 0 || l.Offset > vol.Size || l.CacheEpoch > vol.CacheEpoch || l.Suspended && (l.Finished || l.Loader != ""):
		return broken("volume %q of %d bytes has the malformed load %v", vol.Name, vol.Size, l)
	case l.Standby != nil:
		return checkStandby(v, vol)
	case vol.Loading() && (len(vol.Cuts) > 0 && !vol.overwriting() || vol.Size != vol.WantedSize):
		return broken("volume %q is being cloned or resized before it is loaded", vol.Name)
	}
	return nil
}

func checkStandby(v *View, vol *volume) error {
	l, s := vol.Load, vol.Load.Standby
	if v.level < LevelHealth || s.Stopped && (l.Loader != "" || s.Applied == nil && !l.Finished) {
		return broken("volume %q has the standby %v at level %d", vol.Name, l, v.level)
	}
	if l.Finished || l.Suspended {
		return nil
	}
	if id, _ := parseVolume(s.Applied.GetSnapshotId()); s.Applied != nil && (v.Volume(id) == nil || v.lookup(id).pending()) {
		return broken("standby %q lacks the snapshot of its applied backup", vol.Name)
	}
	if len(vol.attachments) > 0 && !roundWrites(s) {
		return broken("standby %q is attached outside a round", vol.Name)
	}
	return nil
}

func checkLoadTransition(old, now *volume) error {
	switch {
	case old.overwriting() != now.overwriting():
		return nil
	case old.Load.Content() != now.Load.Content(), !old.Loading() && !proto.Equal(old.Load, now.Load):
		return broken("the load of volume %q changed from %v to %v", old.Name, old.Load, now.Load)
	case !now.Loading():
		return nil
	case now.Size != old.Size && now.Standby() == nil || now.Format != old.Format && !now.overwriting():
		return broken("volume %q was resized or formatted before it was loaded", old.Name)
	case now.CacheEpoch == old.CacheEpoch && now.Loaded() < old.Loaded():
		return broken("the load of volume %q went back from offset %d to %d", old.Name, old.Loaded(), now.Loaded())
	}
	for _, a := range now.attachments {
		if old.attachment(a.Id) < 0 && a.Node != now.Load.Loader {
			return broken("volume %q was attached to node %q, which is not its loader", old.Name, a.Node)
		}
	}
	return nil
}
