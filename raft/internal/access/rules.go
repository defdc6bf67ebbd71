package access

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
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

// Rule says who may call an RPC, and how the call is handled.
type Rule struct {
	allow    callerSet
	scope    scope // restricts the requests of allowed callers; nil: no restriction
	Local    bool  // the receiving server answers, instead of the leader
	Recorded bool  // the leader's log and the resulting events name the caller
}

// BetweenServers reports whether only servers make the call.
func (r Rule) BetweenServers() bool { return r.allow == byPeers }

// rules has a row for every RPC. An RPC without one is refused to every caller.
var rules = map[string]Rule{
	// Reading. No reply contains an attachment token.
	"GetVolume":     {allow: byObservers | byController | byNode},
	"ListVolumes":   {allow: byObservers | byController},
	"GetStatus":     {allow: byObservers | byController},
	"GetCapacity":   {allow: byObservers | byController},
	"GetConsumer":   {allow: byObservers | byController},
	"Watch":         {allow: byObservers | byNode, Local: true},
	"ListEvents":    {allow: byObservers | byNode, Local: true},
	"GetTraffic":    {allow: byObservers}, // it shows the activity of other consumers
	"ListNodes":     {allow: byObservers | byController},
	"CheckStop":     {allow: byObservers | byController},
	"ListDisks":     {allow: byObservers},
	"GetRebalance":  {allow: byObservers},
	"ReadMap":       {allow: byObservers},
	"LookupVolume":  {allow: byObservers},
	"GetTLS":        {allow: byObservers},
	"GetRecovery":   {allow: byObservers},
	"DiffSnapshots": {allow: byObservers | byController},

	// Managing volumes. A controller's Attach returns no token; see withholdToken.
	"CreateVolume":    {allow: byOperators | byController},
	"CutVolume":       {allow: byOperators | byController, Recorded: true},
	"CutGroup":        {allow: byOperators | byController, Recorded: true},
	"ResizeVolume":    {allow: byOperators | byController, Recorded: true},
	"DeleteVolume":    {allow: byOperators | byController, Recorded: true},
	"UndeleteVolume":  {allow: byOperators, Recorded: true},
	"PurgeVolume":     {allow: byOperators, Recorded: true},
	"AssignVolume":    {allow: byOperators, Recorded: true},
	"RebindVolume":    {allow: byOperators | byController},
	"RecordClaim":     {allow: byOperators | byController},
	"OverwriteVolume": {allow: byOperators, Recorded: true},
	"Attach":          {allow: byOperators | byController, Recorded: true},
	"ShareVolume":     {allow: byOperators | byController, Recorded: true},
	"Detach":          {allow: byOperators | byController, Recorded: true},
	"SetVolumePolicy": {allow: byOperators | byController, Recorded: true},
	"ScrubVolume":     {allow: byOperators, Recorded: true}, // unlimited, and it loads every replica
	"MoveVolume":      {allow: byOperators, Recorded: true},
	"DeclareLost":     {allow: byOperators, Recorded: true},
	"RevertVolume":    {allow: byOperators, Recorded: true},
	"ReserveSpace":    {allow: byOperators},
	"ReleaseSnapshot": {allow: byOperators | byController},
	"UpdateLoad":      {allow: byOperators, Recorded: true},

	// Backup jobs. Each kind has its own rule; see AuthorizeJob.
	"RunBackupJob": {allow: byObservers | byController, Local: true},

	// Backup policies.
	"ListBackupPolicies": {allow: byObservers},
	"SetBackupPolicy":    {allow: byOperators, Recorded: true},
	"RecordRepository":   {allow: byOperators},
	"DeleteBackupPolicy": {allow: byOperators, Recorded: true},

	// Recovering the cluster. A metadata backup contains the sealed CA key.
	"ExportMetadata": {allow: byOperators, Local: true, Recorded: true},
	"AcceptLoss":     {allow: byOperators, Recorded: true},

	// Servers of different epochs share no CA. GetEpoch answers only callers that know the cluster id.
	"GetEpoch": {allow: byObservers | byAnonymous, Local: true},

	// Using volumes.
	"RegisterConsumer": {allow: byOperators | byNode, scope: ownName((*metapb.Consumer).GetName)},
	"GetAttachment":    {allow: byOperators | byNode, scope: ownName((*metapb.GetAttachmentRequest).GetNode)},
	"ReportFlush":      {allow: byOperators | byNode, scope: ownName((*metapb.ReportFlushRequest).GetNode)},
	"ReportShares":     {allow: byOperators | byNode, scope: ownName((*metapb.ReportSharesRequest).GetNode)},
	"SetFormat":        {allow: byOperators | byNode, scope: ownAttachment((*metapb.SetFormatRequest).GetVolume), Recorded: true},
	"RecordOwners": {allow: byOperators | byNode, scope: ownAttachment(func(in *metapb.RecordOwnersRequest) *metapb.VolumeRef {
		return &metapb.VolumeRef{Id: in.GetVolumeId()}
	})},

	// Managing servers and disks.
	"RemoveNode":         {allow: byOperators, Recorded: true},
	"Cordon":             {allow: byOperators, Recorded: true},
	"Drain":              {allow: byOperators, Recorded: true},
	"SetDeparture":       {allow: byOperators | byController, Recorded: true},
	"PermitStop":         {allow: byOperators | byController},
	"AddDisk":            {allow: byOperators, Recorded: true},
	"RemoveDisk":         {allow: byOperators, Recorded: true},
	"SwapDisk":           {allow: byOperators, Recorded: true},
	"SetDisk":            {allow: byOperators, Recorded: true},
	"ConfigureRebalance": {allow: byOperators, Recorded: true},
	"ReadmitNode":        {allow: byOperators, Recorded: true},
	"SetMaintenance":     {allow: byOperators, Recorded: true},

	// Managing security. Enroll checks its caller's proof itself.
	"ConfigureTLS":     {allow: byOperators | byServer, scope: plainOnlyEnables, Recorded: true},
	"RotateCA":         {allow: byAdmin, Recorded: true},
	"CreateJoinToken":  {allow: byAdmin, Recorded: true},
	"RevokeJoinTokens": {allow: byAdmin, Recorded: true},
	"IssueCredential":  {allow: byAdmin, Recorded: true},
	"RevokeCredential": {allow: byAdmin, Recorded: true},
	"Enroll":           {allow: byAnonymous | byServer},
	"RenewCredential":  {allow: byAdmin | byReadOnly | byServer | byController | byNode},

	// Between servers. Their reports can clear a record of damage, or take a replica out of service.
	"RegisterNode":   {allow: byPeers},
	"ReportCutPaths": {allow: byPeers},
	"ReportDisks":    {allow: byPeers},
	"ReportEvent":    {allow: byPeers},
	"ReportFull":     {allow: byPeers},
	"ReportRestore":  {allow: byPeers},
	"ReportScrub":    {allow: byPeers},
	"ReportStamps":   {allow: byPeers},
	"GetPrimary":     {allow: byPeers},
	"Grant":          {allow: byPeers},
	"Resign":         {allow: byPeers},
	"PlaceRuns":      {allow: byPeers},
	"ReplaceDisk":    {allow: byPeers},
	"ReserveCopy":    {allow: byPeers},
	"MeetGroup":      {allow: byPeers},
	"Propose":        {allow: byPeers},
	"HandOver":       {allow: byPeers, Local: true},
	"ChangeDisk":     {allow: byPeers, Local: true},
	"GetProgress":    {allow: byPeers, Local: true},
	"Locate":         {allow: byPeers, Local: true},
	"GetServerTLS":   {allow: byPeers, Local: true},
	"DiffImages":     {allow: byPeers, Local: true},
	"ListImages":     {allow: byPeers, Local: true},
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

// scope returns why the caller may not make this request. Only the server that answers evaluates
// it, because a follower's state may be stale.
type scope func(ctx context.Context, env Env, request proto.Message) error

// ownName restricts a node to requests that carry its name.
func ownName[R proto.Message](name func(R) string) scope {
	return func(ctx context.Context, _ Env, request proto.Message) error {
		return actsAs(CallOf(ctx).Caller, name(request.(R)))
	}
}

func actsAs(c channel.Caller, node string) error {
	if c.Identity.GetRole() == metapb.Identity_NODE && c.Identity.GetName() != node {
		return fmt.Errorf("%w: %s may not act for node %.300q: the name in a node's credentials must match its --node",
			block.ErrPermission, c.Identity.Text(), node)
	}
	return nil
}

// attachmentRequest is a request on behalf of an attachment.
type attachmentRequest interface {
	proto.Message
	GetAttachmentId() string
}

// ownAttachment keeps a node from acting under another node's attachment. The state machine refuses
// an attachment that does not exist.
func ownAttachment[R attachmentRequest](volume func(R) *metapb.VolumeRef) scope {
	return func(ctx context.Context, env Env, request proto.Message) error {
		in, c := request.(R), CallOf(ctx).Caller
		if c.Identity.GetRole() != metapb.Identity_NODE {
			return nil
		}
		v, err := env.Cluster(ctx)
		if err != nil {
			return err
		}
		_, id, err := query.Volume(v, volume(in))
		if err != nil {
			return err
		}
		for _, a := range v.Attachments(id) {
			if a.GetId() == in.GetAttachmentId() {
				return actsAs(c, a.GetNode())
			}
		}
		return nil
	}
}

// plainOnlyEnables lets a plain caller enable TLS, and repeat that request, but change nothing once
// credentials exist.
func plainOnlyEnables(ctx context.Context, env Env, request proto.Message) error {
	if CallOf(ctx).Caller.TLS {
		return nil
	}
	v, err := env.Cluster(ctx)
	if err != nil {
		return err
	}
	in, state := request.(*metapb.ConfigureTLSRequest), v.Security()
	mode := state.GetTrust().GetMode()
	repeated := mode != metapb.TLSMode_TLS_REQUIRED && in.GetMode() == metapb.TLSMode_TLS_OPTIONAL &&
		(in.PlainNbd == nil || in.GetPlainNbd() == state.GetTrust().GetPlainNbd()) &&
		(in.CertificateLifetime == nil || in.GetCertificateLifetime() == state.GetCertificateLifetime())
	if mode == metapb.TLSMode_TLS_OFF || repeated {
		return nil
	}
	return needsTLS("changing the TLS settings", mode)
}

// withholdToken removes an attachment's token from a reply, unless the caller may use the volume.
func withholdToken(c channel.Caller, reply *metapb.AttachResponse) {
	a := reply.GetAttachment()
	consumer := &metapb.Identity{Role: metapb.Identity_NODE, Name: a.GetNode()}
	if a != nil && !byOperators.contains(c) && !c.Identity.Equal(consumer) {
		reply.Attachment = metadata.WithoutToken(a)
	}
}

// jobRules has a row for every kind of backup job, by the name of its field.
var jobRules = map[string]Rule{
	"locate":    {allow: byObservers | byController},
	"list":      {allow: byObservers | byController},
	"get":       {allow: byObservers | byController},
	"verify":    {allow: byOperators}, // it loads the target, and may mark a backup as suspect
	"check":     {allow: byOperators},
	"create":    {allow: byOperators, Recorded: true},
	"restore":   {allow: byOperators, Recorded: true},
	"delete":    {allow: byOperators, Recorded: true},
	"upgrade":   {allow: byOperators, Recorded: true},
	"open":      {allow: byOperators}, // recorded if it may replace the repository
	"scheduled": {allow: byPeers},
	"fill":      {allow: byPeers},
}

// forVolumeSnapshot reports whether a job is one that the CSI controller needs for a VolumeSnapshot:
// an ordinary backup, or a deletion whose prefix makes the server refuse all other backups.
func forVolumeSnapshot(job *metapb.BackupJob) bool {
	if create := job.GetCreate(); create != nil {
		return !create.GetFull() && !create.GetAllowIncomplete()
	}
	return strings.HasPrefix(job.GetDelete().GetBackupId(), "csi:")
}

// AuthorizeJob narrows a call of RunBackupJob to the rule of its job.
func AuthorizeJob(c Call, job *metapb.BackupJob) (Call, error) {
	m := job.ProtoReflect()
	field := m.WhichOneof(m.Descriptor().Oneofs().ByName("kind"))
	if field == nil {
		return c, fmt.Errorf("%w: this server does not know the kind of backup job: upgrade all servers", block.ErrUnsupported)
	}
	kind := string(field.Name())
	c.Rule = jobRules[kind]
	if c.Recorded = c.Recorded || job.GetOpen().GetInit(); job.GetRelayed() {
		// The first server has checked and recorded it, but only TLS proves that there was one.
		kind, c.Rule = "relayed "+kind, Rule{allow: byPeers, Recorded: c.Recorded && !c.Caller.TLS}
	} else if forVolumeSnapshot(job) {
		c.allow |= byController
	}
	if !c.allow.contains(c.Caller) {
		return c, fmt.Errorf("%w: the role of %s may not run the backup job %q: use credentials with the role %s",
			block.ErrPermission, c.Caller.Identity.Text(), kind, c.allow.roles())
	}
	return c, nil
}
