package metadata

import "github.com/gabion-storage/gabion/raft/metapb"

// The names in this file go with their last callers.

// The released feature levels.
const (
	LevelTerms       = 3
	LevelServers     = 4
	LevelCopies      = 5
	LevelLosses      = 6
	LevelMoves       = 7
	LevelCuts        = 8
	LevelFileSizes   = 9
	LevelPlanner     = 9
	LevelSecurity    = 9
	LevelSharing     = 9
	LevelClaims      = 9
	LevelChecksums   = 9
	LevelBackups     = 9
	LevelHistory     = 9
	LevelHealth      = 10
	LevelReplacement = 11
	LevelSpace       = 12
)

func (v *View) AtLevel9() *View                   { return v }
func (v *View) AtLevel10() *View                  { return v }
func (v *View) AtLevel11() *View                  { return v }
func (v *View) CommonLevel() uint32               { return v.Level() }
func (v *View) Stamps() bool                      { return true }
func (v *View) LogsSnapshots() bool               { return true }
func (v *View) Checksums(vol *metapb.Volume) bool { return vol.GetPolicy().WantsChecksums() }
func ValidatePolicy(p *metapb.Policy) error       { return p.Validate() }
