package relay

import "github.com/gabion-storage/gabion/internal/block"

// payloads frees the payloads of a patient client's writes while their replies cannot be read. See
// "Patient clients" in nbd/RELAY.md.
type payloads struct {
	patient bool // otherwise no payload is freed early; constant

	written uint64 // the last cookie that the socket has taken
	blocked bool   // the next reply waits for memory
}

// awaitBuffer waits for the memory of a read whose reply has arrived.
func (d *device) awaitBuffer(r *block.Request) error {
	d.changePayloads(func(p *payloads) { p.blocked = true })
	defer d.changePayloads(func(p *payloads) { p.blocked = false })
	return d.stream.ReadBuffer(r)
}

// written records that the socket has taken all requests so far. Called with out held.
func (d *device) written() {
	d.changePayloads(func(p *payloads) { p.written = d.cookie })
}

// changePayloads applies a change, and then frees the payloads that must not wait for a reply.
func (d *device) changePayloads(change func(*payloads)) {
	p := &d.payloads
	if !p.patient {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if change(p); !p.blocked {
		return
	}
	for cookie, r := range d.sent {
		if r.Op == block.OpWrite && cookie <= p.written {
			d.stream.DropPayload(r)
		}
	}
}
