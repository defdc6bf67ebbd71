package metapb

import "fmt"

// Loading reports whether a restore or an import has yet to fill the volume.
func (v *Volume) Loading() bool { return v.GetLoad() != nil && !v.GetLoad().GetFinished() }

// Loaded returns how many bytes of an unfinished load need not be written again.
func (v *Volume) Loaded() int64 {
	if v.GetLoad().GetCacheEpoch() != v.GetCacheEpoch() {
		return 0
	}
	return v.GetLoad().GetOffset()
}

// Content names what is loaded, for messages and comparisons. It is empty for a nil Load.
func (l *Load) Content() string {
	if l.GetTarget() != "" {
		return fmt.Sprintf("backup %q of target %q", l.GetBackup(), l.GetTarget())
	}
	return l.GetOrigin()
}
