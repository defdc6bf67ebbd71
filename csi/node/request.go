package node

import (
	"cmp"
	"fmt"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// pathRequest is a volume and a path. id is zero for an invalid volume id, which cannot have a
// device but may still have a mount.
type pathRequest struct {
	id   block.VolumeID
	path string // as the mount table spells it; "" if its parent does not exist
}

// stageRequest is a parsed request to stage a volume.
type stageRequest struct {
	id         block.VolumeID
	attachment block.AttachmentID // the expected attachment; zero matches any
	point      string             // the staging path
	secret     map[string]string  // for an encrypted volume
	encrypted  bool               // according to the orchestrator; false if it does not say
	kmsKeyID   string             // the transit key that wraps its key; "" for a passphrase
	access
}

// publishRequest is a parsed request to publish a volume.
type publishRequest struct {
	stageRequest
	target string
	alone  bool // no other target may have the volume
}

// access is a volume capability.
type access struct {
	raw      bool     // the device itself, else a file system
	fs       mount.FS // empty accepts the existing type
	flags    []string // mount options, checked
	readOnly bool
	shown    bool // the "ro" option, which makes targets read-only but not the staged file system
}

// marker is where a raw volume's node is bound while it is staged.
func (r stageRequest) marker() string { return r.point + "/device" }

func missing(what string) error { return fmt.Errorf("%w: %s is missing", block.ErrInvalid, what) }

// required checks that a request has a volume id, and the path that what describes.
func required(id, path, what string) error {
	switch {
	case id == "":
		return missing("volume id")
	case path == "":
		return missing(what)
	}
	return nil
}

func parseID(id string) (block.VolumeID, error) {
	if id == "" {
		return block.VolumeID{}, missing("volume id")
	}
	u, err := block.ParseUUID(id)
	if err != nil {
		// Do not wrap err, which would add ErrInvalid.
		return block.VolumeID{}, fmt.Errorf("%w: there is no volume %.60q", block.ErrNotFound, id)
	}
	return block.VolumeID{UUID: u}, nil
}

func (s *Service) parsePath(id, path, what string) (r pathRequest, err error) {
	if err := required(id, path, what); err != nil {
		return r, err
	}
	r.id, _ = parseID(id)
	r.path, err = s.cfg.Mounter.Resolve(path)
	if isNotFound(err) {
		return r, nil
	}
	return r, err
}

// existing resolves a path whose parent must be there.
func (s *Service) existing(path, what string) (string, error) {
	p, err := s.cfg.Mounter.Resolve(path)
	if isNotFound(err) {
		return "", fmt.Errorf("%w: %s %s: its parent directory does not exist; check that the chart value node.kubeletDir is the kubelet's directory, and not a link to it", block.ErrPrecondition, what, path)
	}
	return p, err
}

func (s *Service) parseStage(in *csispec.NodeStageVolumeRequest) (r stageRequest, err error) {
	if err := required(in.GetVolumeId(), in.GetStagingTargetPath(), "staging target path"); err != nil {
		return r, err
	}
	r, err = s.parseStaged(in)
	r.secret, r.kmsKeyID = in.GetSecrets(), in.GetVolumeContext()[kms.KeyID]
	r.encrypted = in.GetVolumeContext()[driver.EncryptedKey] == "true" || r.kmsKeyID != ""
	return r, err
}

// stagedRequest is the common part of stage and publish requests.
type stagedRequest interface {
	GetVolumeId() string
	GetPublishContext() map[string]string
	GetStagingTargetPath() string
	GetVolumeCapability() *csispec.VolumeCapability
	GetVolumeContext() map[string]string
}

func (s *Service) parseStaged(in stagedRequest) (r stageRequest, err error) {
	if r.access, err = parseCapability(in.GetVolumeCapability(), in.GetVolumeContext()[driver.FSTypeKey]); err != nil {
		return r, err
	}
	if in.GetStagingTargetPath() == "" {
		return r, fmt.Errorf("%w: staging target path is missing: stage the volume first", block.ErrPrecondition)
	}
	if r.id, err = parseID(in.GetVolumeId()); err != nil {
		return r, err
	}
	if r.attachment, err = parseContext(in.GetPublishContext()); err != nil {
		return r, err
	}
	// Two PersistentVolumes for one volume get the same attachment, whatever their modes.
	if !r.raw && in.GetPublishContext()[driver.SharedKey] != "" {
		return r, fmt.Errorf("%w: volume %s is shared with other nodes, so it cannot be mounted: use it as a raw block volume", block.ErrPrecondition, r.id)
	}
	r.point, err = s.existing(in.GetStagingTargetPath(), "staging target path")
	return r, err
}

func (s *Service) parsePublish(in *csispec.NodePublishVolumeRequest) (r publishRequest, err error) {
	if err := required(in.GetVolumeId(), in.GetTargetPath(), "target path"); err != nil {
		return r, err
	}
	if r.stageRequest, err = s.parseStaged(in); err != nil {
		return r, err
	}
	r.readOnly = r.readOnly || r.shown || in.GetReadonly()
	r.alone = in.GetVolumeCapability().GetAccessMode().GetMode() == csispec.VolumeCapability_AccessMode_SINGLE_NODE_SINGLE_WRITER
	r.target, err = s.existing(in.GetTargetPath(), "target path")
	if err == nil && (r.target == r.point || strings.HasPrefix(r.target, r.point+"/")) {
		err = fmt.Errorf("%w: target path %s is inside the staging target path", block.ErrInvalid, r.target)
	}
	return r, err
}

// parseCapability checks a capability and its mount options. wished is the file
// system of the volume's parameters, for a capability that names none.
func parseCapability(c *csispec.VolumeCapability, wished string) (a access, err error) {
	if c == nil {
		return a, missing("volume capability")
	}
	switch mode := c.GetAccessMode().GetMode(); mode {
	case csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER, csispec.VolumeCapability_AccessMode_SINGLE_NODE_SINGLE_WRITER,
		csispec.VolumeCapability_AccessMode_SINGLE_NODE_MULTI_WRITER:
	case csispec.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY, csispec.VolumeCapability_AccessMode_MULTI_NODE_READER_ONLY:
		a.readOnly = true
	case csispec.VolumeCapability_AccessMode_MULTI_NODE_SINGLE_WRITER, csispec.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER:
		if c.GetMount() != nil {
			return a, fmt.Errorf("%w: access mode %s needs a raw block volume (volumeMode: Block), or a node plugin with --nfs", block.ErrInvalid, mode)
		}
	default:
		return a, fmt.Errorf("%w: access mode %s is unknown to this driver", block.ErrInvalid, mode)
	}
	switch {
	case c.GetBlock() != nil:
		a.raw = true
		return a, nil
	case c.GetMount() == nil:
		return a, missing("access type of the volume capability")
	case c.GetMount().GetVolumeMountGroup() != "":
		return a, fmt.Errorf("%w: volume mount group: this driver does not support it", block.ErrInvalid)
	}
	a.fs, a.flags = mount.FS(strings.ToLower(strings.TrimSpace(cmp.Or(c.GetMount().GetFsType(), wished)))), c.GetMount().GetMountFlags()
	o, err := a.options(a.fs)
	a.shown = o.ReadOnly()
	return a, err
}

// options parses the mount options for a file system type.
func (a access) options(fs mount.FS) (mount.Options, error) {
	return mount.ParseOptions(cmp.Or(fs, defaultFS), a.flags)
}

// parseContext reads the attachment from a publish context. Without one, any attachment matches.
func parseContext(c map[string]string) (block.AttachmentID, error) {
	text := c[driver.AttachmentKey]
	if text == "" {
		return block.AttachmentID{}, nil
	}
	u, err := block.ParseUUID(strings.TrimPrefix(text, kms.AttachmentPrefix))
	if err != nil {
		return block.AttachmentID{}, fmt.Errorf("%w: %s in the publish context is not a valid attachment id", block.ErrInvalid, driver.AttachmentKey)
	}
	return block.AttachmentID{UUID: u}, nil
}
