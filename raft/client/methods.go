package client

import (
	"cmp"
	"context"
	"errors"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// kind says what a call may do twice.
type kind uint8

const (
	// once: a second time would be refused by the effect of the first, so the
	// caller must learn that the outcome is unknown.
	once kind = iota
	// keyed: idempotent by its key.
	keyed
	// reads: changes nothing.
	reads
)

// kinds has a row for every method; a method without one is made once.
var kinds = map[string]kind{
	metapb.Metadata_CreateVolume_FullMethodName:       keyed,
	metapb.Metadata_CutVolume_FullMethodName:          keyed,
	metapb.Metadata_CutGroup_FullMethodName:           keyed,
	metapb.Metadata_MeetGroup_FullMethodName:          keyed, // a repeated call can only fail an attempt
	metapb.Metadata_ReportFlush_FullMethodName:        keyed,
	metapb.Metadata_ShareVolume_FullMethodName:        keyed,
	metapb.Metadata_ReportShares_FullMethodName:       keyed,
	metapb.Metadata_RecordOwners_FullMethodName:       keyed,
	metapb.Metadata_GetVolume_FullMethodName:          reads,
	metapb.Metadata_ListVolumes_FullMethodName:        reads,
	metapb.Metadata_ResizeVolume_FullMethodName:       keyed,
	metapb.Metadata_DeleteVolume_FullMethodName:       keyed,
	metapb.Metadata_Attach_FullMethodName:             keyed,
	metapb.Metadata_Detach_FullMethodName:             keyed,
	metapb.Metadata_GetAttachment_FullMethodName:      reads,
	metapb.Metadata_SetFormat_FullMethodName:          keyed,
	metapb.Metadata_RegisterConsumer_FullMethodName:   keyed,
	metapb.Metadata_GetConsumer_FullMethodName:        reads,
	metapb.Metadata_ListNodes_FullMethodName:          reads,
	metapb.Metadata_ListDisks_FullMethodName:          reads,
	metapb.Metadata_RemoveNode_FullMethodName:         keyed,
	metapb.Metadata_Drain_FullMethodName:              keyed,
	metapb.Metadata_SetDeparture_FullMethodName:       keyed,
	metapb.Metadata_CheckStop_FullMethodName:          reads,
	metapb.Metadata_PermitStop_FullMethodName:         keyed,
	metapb.Metadata_GetStatus_FullMethodName:          reads,
	metapb.Metadata_GetCapacity_FullMethodName:        reads,
	metapb.Metadata_Watch_FullMethodName:              reads,
	metapb.Metadata_ListEvents_FullMethodName:         reads,
	metapb.Metadata_GetTraffic_FullMethodName:         reads,
	metapb.Metadata_RegisterNode_FullMethodName:       keyed,
	metapb.Metadata_ReadmitNode_FullMethodName:        keyed,
	metapb.Metadata_SetMaintenance_FullMethodName:     keyed,
	metapb.Metadata_SetBackupPolicy_FullMethodName:    keyed,
	metapb.Metadata_RecordRepository_FullMethodName:   keyed,
	metapb.Metadata_DeleteBackupPolicy_FullMethodName: keyed,
	metapb.Metadata_ListBackupPolicies_FullMethodName: reads,
	metapb.Metadata_ReportDisks_FullMethodName:        keyed,
	metapb.Metadata_ReportEvent_FullMethodName:        keyed,
	metapb.Metadata_GetPrimary_FullMethodName:         reads,
	metapb.Metadata_Grant_FullMethodName:              keyed, // twice is two generations, and the caller has the newer
	metapb.Metadata_Resign_FullMethodName:             keyed, // by generation: done already is stale
	metapb.Metadata_HandOver_FullMethodName:           keyed,
	metapb.Metadata_MoveVolume_FullMethodName:         keyed,
	metapb.Metadata_DeclareLost_FullMethodName:        once, // a second time it is stale
	metapb.Metadata_ReadMap_FullMethodName:            reads,
	metapb.Metadata_LookupVolume_FullMethodName:       reads,
	metapb.Metadata_PlaceRuns_FullMethodName:          reads,
	metapb.Metadata_ReplaceDisk_FullMethodName:        reads,
	metapb.Metadata_Propose_FullMethodName:            once,
	metapb.Metadata_GetProgress_FullMethodName:        reads,
	metapb.Metadata_Locate_FullMethodName:             keyed,
	metapb.Metadata_SetVolumePolicy_FullMethodName:    keyed,
	metapb.Metadata_AddDisk_FullMethodName:            keyed,
	metapb.Metadata_RemoveDisk_FullMethodName:         keyed,
	metapb.Metadata_SwapDisk_FullMethodName:           keyed,
	metapb.Metadata_SetDisk_FullMethodName:            keyed,
	metapb.Metadata_ChangeDisk_FullMethodName:         keyed,
	metapb.Metadata_Cordon_FullMethodName:             keyed,
	metapb.Metadata_ConfigureRebalance_FullMethodName: keyed,
	metapb.Metadata_ReportCutPaths_FullMethodName:     keyed,
	metapb.Metadata_ReportFull_FullMethodName:         keyed,
	metapb.Metadata_ScrubVolume_FullMethodName:        keyed, // a repeated call joins the scrub
	metapb.Metadata_ReportRestore_FullMethodName:      keyed,
	metapb.Metadata_ReportScrub_FullMethodName:        keyed,
	metapb.Metadata_ReportStamps_FullMethodName:       keyed,
	metapb.Metadata_GetRebalance_FullMethodName:       reads,
	metapb.Metadata_ReserveCopy_FullMethodName:        keyed, // a lost share only delays copying
	metapb.Metadata_GetTLS_FullMethodName:             reads,
	metapb.Metadata_ConfigureTLS_FullMethodName:       keyed,
	metapb.Metadata_RotateCA_FullMethodName:           keyed,
	metapb.Metadata_CreateJoinToken_FullMethodName:    keyed,
	metapb.Metadata_RevokeJoinTokens_FullMethodName:   keyed,
	metapb.Metadata_Enroll_FullMethodName:             keyed,
	metapb.Metadata_IssueCredential_FullMethodName:    keyed,
	metapb.Metadata_RenewCredential_FullMethodName:    keyed,
	metapb.Metadata_RevokeCredential_FullMethodName:   keyed,
	metapb.Metadata_GetServerTLS_FullMethodName:       reads,
	metapb.Metadata_DiffSnapshots_FullMethodName:      reads,
	metapb.Metadata_DiffImages_FullMethodName:         reads,
	metapb.Metadata_UndeleteVolume_FullMethodName:     keyed,
	metapb.Metadata_PurgeVolume_FullMethodName:        keyed,
	metapb.Metadata_AssignVolume_FullMethodName:       keyed,
	metapb.Metadata_RebindVolume_FullMethodName:       keyed,
	metapb.Metadata_RecordClaim_FullMethodName:        keyed,
	metapb.Metadata_OverwriteVolume_FullMethodName:    keyed,
	metapb.Metadata_ReserveSpace_FullMethodName:       keyed,
	metapb.Metadata_ReleaseSnapshot_FullMethodName:    keyed,
	metapb.Metadata_RevertVolume_FullMethodName:       keyed,
	metapb.Metadata_UpdateLoad_FullMethodName:         keyed,
	metapb.Metadata_RunBackupJob_FullMethodName:       keyed,
	metapb.Metadata_ExportMetadata_FullMethodName:     reads,
	metapb.Metadata_GetRecovery_FullMethodName:        reads,
	metapb.Metadata_AcceptLoss_FullMethodName:         keyed,
	metapb.Metadata_ListImages_FullMethodName:         reads,
	metapb.Metadata_GetEpoch_FullMethodName:           reads,
}

// What follows is keyed by a name that may come to mean another thing between
// two attempts. The key is resolved once, and the attempts act on the id.
// The callers of the other methods that change a volume give its id.

// DeleteVolume deletes a volume; one that is absent is deleted.
func (c *Client) DeleteVolume(ctx context.Context, in *metapb.DeleteVolumeRequest, opts ...grpc.CallOption) (*metapb.DeleteVolumeResponse, error) {
	if in.GetVolume().GetId() == "" {
		v, err := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: in.GetVolume()})
		if errors.Is(err, block.ErrNotFound) {
			return &metapb.DeleteVolumeResponse{}, nil
		} else if err != nil {
			return nil, err
		}
		in = proto.CloneOf(in)
		in.Volume = &metapb.VolumeRef{Id: v.GetVolume().GetId()}
	}
	return c.MetadataClient.DeleteVolume(ctx, in, opts...)
}

// Detach takes a consumer's right away, or, without a node, that of all; see
// metadata.proto. A volume or an attachment that is absent is detached.
func (c *Client) Detach(ctx context.Context, in *metapb.DetachRequest, opts ...grpc.CallOption) (*metapb.DetachResponse, error) {
	if in.GetAttachmentId() != "" {
		return c.MetadataClient.Detach(ctx, in, opts...)
	}
	v, err := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: in.GetVolume()})
	if errors.Is(err, block.ErrNotFound) {
		return &metapb.DetachResponse{}, nil
	}
	if err != nil {
		return nil, err
	}
	volume := &metapb.VolumeRef{Id: v.GetVolume().GetId()}
	var list []*metapb.DetachRequest
	for _, a := range v.GetAttachments() {
		if in.GetNode() == "" || a.GetNode() == in.GetNode() {
			list = append(list, &metapb.DetachRequest{Volume: volume, Node: a.GetNode(), AttachmentId: a.GetId()})
		}
	}
	errs := make([]error, len(list))
	var wait sync.WaitGroup
	for i, one := range list { // at once: each waits for a confirmation
		wait.Go(func() { _, errs[i] = c.MetadataClient.Detach(ctx, one, opts...) })
	}
	wait.Wait()
	if err := cmp.Or(errs...); err != nil { // one says enough
		return nil, err
	}
	return &metapb.DetachResponse{}, nil
}
