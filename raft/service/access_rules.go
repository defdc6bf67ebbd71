package service

import (
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// callerSet is a set of kinds of callers.
type callerSet uint8

const (
	byAnonymous  callerSet = 1 << metapb.Identity_ANONYMOUS // over TLS, without a certificate
	byAdmin      callerSet = 1 << metapb.Identity_ADMIN
	byReadOnly   callerSet = 1 << metapb.Identity_READ_ONLY
	byServer     callerSet = 1 << metapb.Identity_SERVER
	byController callerSet = 1 << metapb.Identity_CONTROLLER
	byNode       callerSet = 1 << metapb.Identity_NODE
	byPlain      callerSet = 1 << 7 // without TLS, while the cluster does not require it

	byOperators = byPlain | byAdmin
	byObservers = byPlain | byAdmin | byReadOnly | byServer
	byPeers     = byPlain | byServer
)

// rule says who may call an RPC, and how the call is handled.
type rule struct {
	allow    callerSet
	scope    scope // restricts the requests of allowed callers; nil: no restriction
	local    bool  // the receiving server answers, instead of the leader
	recorded bool  // the leader's log and the resulting events name the caller
}

// rules has a row for every RPC. An RPC without one is refused to every caller.
var rules = map[string]rule{
	// Reading. No reply contains an attachment token.
	"GetVolume":     {allow: byObservers | byController | byNode},
	"ListVolumes":   {allow: byObservers | byController},
	"GetStatus":     {allow: byObservers | byController},
	"GetCapacity":   {allow: byObservers | byController},
	"GetConsumer":   {allow: byObservers | byController},
	"Watch":         {allow: byObservers | byNode, local: true},
	"ListEvents":    {allow: byObservers | byNode, local: true},
	"GetTraffic":    {allow: byObservers},
	"ListNodes":     {allow: byObservers},
	"ListDisks":     {allow: byObservers},
	"GetRebalance":  {allow: byObservers},
	"ReadMap":       {allow: byObservers},
	"LookupVolume":  {allow: byObservers},
	"GetTLS":        {allow: byObservers},
	"GetRecovery":   {allow: byObservers},
	"DiffSnapshots": {allow: byObservers},

	// Managing volumes. A controller's Attach returns no token; see withholdToken.
	"CreateVolume":    {allow: byOperators | byController},
	"CutVolume":       {allow: byOperators | byController, recorded: true},
	"ResizeVolume":    {allow: byOperators | byController, recorded: true},
	"DeleteVolume":    {allow: byOperators | byController, recorded: true},
	"Attach":          {allow: byOperators | byController, recorded: true},
	"Detach":          {allow: byOperators | byController, recorded: true},
	"SetVolumePolicy": {allow: byOperators | byController, recorded: true},
	"ScrubVolume":     {allow: byOperators, recorded: true},
	"MoveVolume":      {allow: byOperators, recorded: true},
	"DeclareLost":     {allow: byOperators, recorded: true},
	"RevertVolume":    {allow: byOperators, recorded: true},
	"UpdateLoad":      {allow: byOperators, recorded: true},

	// Recovering the cluster. A metadata backup contains the sealed CA key.
	"ExportMetadata": {allow: byOperators, local: true, recorded: true},
	"AcceptLoss":     {allow: byOperators, recorded: true},

	// Servers of different epochs share no CA. GetEpoch answers only callers that know the cluster id.
	"GetEpoch": {allow: byObservers | byAnonymous, local: true},

	// Using volumes.
	"RegisterConsumer": {allow: byOperators | byNode, scope: ownName((*metapb.Consumer).GetName)},
	"GetAttachment":    {allow: byOperators | byNode, scope: ownName((*metapb.GetAttachmentRequest).GetNode)},
	"SetFormat":        {allow: byOperators | byNode, scope: ownAttachment, recorded: true},

	// Managing servers and disks.
	"RemoveNode":         {allow: byOperators, recorded: true},
	"Cordon":             {allow: byOperators, recorded: true},
	"Drain":              {allow: byOperators, recorded: true},
	"AddDisk":            {allow: byOperators, recorded: true},
	"RemoveDisk":         {allow: byOperators, recorded: true},
	"SetDisk":            {allow: byOperators, recorded: true},
	"ConfigureRebalance": {allow: byOperators, recorded: true},

	// Managing security. Enroll checks its caller's proof itself.
	"ConfigureTLS":     {allow: byOperators | byServer, scope: plainOnlyEnables, recorded: true},
	"RotateCA":         {allow: byAdmin, recorded: true},
	"CreateJoinToken":  {allow: byAdmin, recorded: true},
	"RevokeJoinTokens": {allow: byAdmin, recorded: true},
	"IssueCredential":  {allow: byAdmin, recorded: true},
	"RevokeCredential": {allow: byAdmin, recorded: true},
	"Enroll":           {allow: byAnonymous | byServer},
	"RenewCredential":  {allow: byAdmin | byReadOnly | byServer | byController | byNode},

	// Between servers.
	"RegisterNode": {allow: byPeers},
	"ReportDisks":  {allow: byPeers},
	"ReportEvent":  {allow: byPeers},
	"ReportFull":   {allow: byPeers},
	"ReportScrub":  {allow: byPeers},
	"ReportStamps": {allow: byPeers},
	"GetPrimary":   {allow: byPeers},
	"Grant":        {allow: byPeers},
	"Resign":       {allow: byPeers},
	"PlaceRuns":    {allow: byPeers},
	"ReplaceDisk":  {allow: byPeers},
	"ReserveCopy":  {allow: byPeers},
	"Propose":      {allow: byPeers},
	"HandOver":     {allow: byPeers, local: true},
	"ChangeDisk":   {allow: byPeers, local: true},
	"GetProgress":  {allow: byPeers, local: true},
	"Locate":       {allow: byPeers, local: true},
	"GetServerTLS": {allow: byPeers, local: true},
	"DiffImages":   {allow: byPeers, local: true},
	"ListImages":   {allow: byPeers, local: true},
}

func (set callerSet) contains(c channel.Caller) bool {
	if !c.TLS {
		return set&byPlain != 0
	}
	return set&(1<<c.Identity.GetRole()) != 0
}

// roles lists the roles of certificates in the set, such as "admin or node".
func (set callerSet) roles() string {
	var names []string
	for role := range metapb.Identity_Role_name {
		if set&^byAnonymous&(1<<role) != 0 {
			names = append(names, metapb.Identity_Role(role).Text())
		}
	}
	slices.Sort(names)
	return strings.Join(names, " or ")
}
