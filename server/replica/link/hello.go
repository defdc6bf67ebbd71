package link

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"

	"github.com/gabion-storage/gabion/internal/block"
)

// Hello identifies a connection's replica, with the details needed to create a missing image.
type Hello struct {
	Cluster block.ClusterID `json:"cluster"`
	Disk    block.DiskID    `json:"disk"`
	Volume  block.VolumeID  `json:"volume"`
	Name    string          `json:"name"`
	Size    int64           `json:"size"` // bytes
	Version block.Version   `json:"version"`
	// Policy holds the volume's settings at creation, such as "replicas" and "durability".
	Policy map[string]string `json:"policy,omitempty"`
	// Relatives lists at most MaxRelatives volumes that may share blocks with it, the nearest first.
	Relatives []block.VolumeID `json:"relatives,omitempty"`
	// Lineage is set for a snapshot, and lists at most MaxRelatives older ones.
	Lineage block.Lineage `json:"lineage,omitzero"`
}

// MaxRelatives limits Hello.Relatives, so that a greeting stays small.
const MaxRelatives = 256

// Each side first sends a greeting: the magic, its newest and oldest version, a status (0 from the
// client), the payload length, and a checksum of header and payload.
const (
	magic     = "GABNLINK"
	helloSize = 24       // bytes of the header
	maxHello  = 64 << 10 // maximum payload, in bytes

	// version is the only version of the protocol. Both sides send it as their newest and oldest.
	version = 9
)

type greeting struct {
	newest, oldest uint16
	status         uint16
	payload        []byte
}

func (g greeting) send(conn net.Conn) error {
	p := make([]byte, helloSize, helloSize+len(g.payload))
	copy(p, magic)
	le.PutUint16(p[8:], g.newest)
	le.PutUint16(p[10:], g.oldest)
	le.PutUint16(p[12:], g.status)
	le.PutUint32(p[16:], uint32(len(g.payload)))
	p = append(p, g.payload...)
	le.PutUint32(p[20:], checksum(p)) // computed with the checksum field zero
	_, err := conn.Write(p)
	return err
}

// receive reads exactly one greeting. ErrFormat: the peer speaks another protocol.
func receive(conn io.Reader) (g greeting, err error) {
	p := make([]byte, helloSize)
	if _, err := io.ReadFull(conn, p); err != nil {
		return g, err
	}
	n := le.Uint32(p[16:])
	if string(p[:8]) != magic || n > maxHello {
		return g, fmt.Errorf("%w: the peer does not speak the replica protocol", block.ErrFormat)
	}
	p = append(p, make([]byte, n)...)
	if _, err := io.ReadFull(conn, p[helloSize:]); err != nil {
		return g, err
	}
	sum := le.Uint32(p[20:])
	le.PutUint32(p[20:], 0)
	if sum != checksum(p) {
		return g, errChecksum
	}
	return greeting{newest: le.Uint16(p[8:]), oldest: le.Uint16(p[10:]), status: le.Uint16(p[12:]), payload: p[helloSize:]}, nil
}

// greet is the client's side of the handshake.
func greet(conn net.Conn, h Hello) error {
	text, err := json.Marshal(h)
	if err == nil && len(text) > maxHello {
		err = fmt.Errorf("%w: a description of %d bytes", block.ErrTooLarge, len(text))
	}
	if err != nil {
		return err
	}
	if err := (greeting{newest: version, oldest: version, payload: text}).send(conn); err != nil {
		return fmt.Errorf("%w: %v", block.ErrUnavailable, err)
	}
	answer, err := receive(conn)
	switch {
	case err != nil:
		return fmt.Errorf("%w: %v", block.ErrUnavailable, err)
	case answer.status != 0:
		return refusedError{errorOf(answer.status, answer.payload)}
	case answer.newest != version:
		return fmt.Errorf("%w: the peer chose unsupported version %d", block.ErrFormat, answer.newest)
	}
	return nil
}

// refusedError is a server's answer to a greeting. It tells the primary that the server is alive.
type refusedError struct{ error }

func (e refusedError) Unwrap() error { return e.error }
func (refusedError) Refused()        {}

// welcome reads a client's greeting, and returns the requested replica.
func welcome(conn io.Reader) (h Hello, err error) {
	g, err := receive(conn)
	if err != nil {
		return h, err
	}
	if g.oldest > version || g.newest < version {
		return h, fmt.Errorf("%w: the client supports versions %d to %d of the replica protocol, and this server only %d: "+
			"run the same release on both servers",
			block.ErrUnsupported, g.oldest, g.newest, version)
	}
	if bytes.Equal(g.payload, padding) {
		return h, errPadded
	}
	if err := json.Unmarshal(g.payload, &h); err != nil {
		return h, fmt.Errorf("%w: hello: %w", block.ErrInvalid, err)
	}
	if h.Cluster.IsZero() || h.Disk.IsZero() || h.Volume.IsZero() {
		return h, fmt.Errorf("%w: hello without a cluster, a disk or a volume", block.ErrInvalid)
	}
	h.Relatives = h.Relatives[:min(len(h.Relatives), MaxRelatives)]
	h.Lineage.Older = h.Lineage.Older[:min(len(h.Lineage.Older), MaxRelatives)]
	return h, block.ValidateSize(h.Size)
}

// answer completes the server's side of the handshake. A nil refusal accepts the client.
func answer(conn net.Conn, refusal error) error {
	status, text := statusOf(refusal)
	if errors.Is(refusal, errPadded) {
		text = string(padding)
	}
	return greeting{newest: version, oldest: version, status: status, payload: []byte(text)}.send(conn)
}
