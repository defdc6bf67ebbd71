package metadata

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// keyModel says who may connect to a cluster. Each operation returns a command and its expected
// error, and applies its effect to the model.
type keyModel struct {
	*rand.Rand
	keys     map[int]modelKey
	nodes    map[string]bool // by identity
	revoked  map[string]bool
	banned   map[string]bool // revoked by an operator, and not only by a removal
	token    bool
	ca       int
	rotating bool
}

type modelKey struct {
	owner                string
	kubernetes, outdated bool
}

func (k modelKey) server() bool { return strings.HasPrefix(k.owner, "server:") }

func (m *keyModel) chance() bool   { return m.IntN(2) == 0 }
func (m *keyModel) server() string { return fmt.Sprint("server:n", m.IntN(3)) }
func (m *keyModel) anyone() string {
	return []string{m.server(), m.server(), "node:n1", "admin:a"}[m.IntN(4)]
}

func (m *keyModel) drop(match func(modelKey) bool) (dropped bool) {
	before := len(m.keys)
	maps.DeleteFunc(m.keys, func(_ int, k modelKey) bool { return match(k) })
	return len(m.keys) < before
}

func (m *keyModel) put() (*metapb.Command, error) {
	n, k, ca := m.IntN(12), modelKey{owner: m.anyone(), kubernetes: m.chance()}, m.ca-m.IntN(8)/7
	c := putKey(k.owner, n)
	put := c.GetSecurity().GetPutCredential()
	c.GetSecurity().Ca, put.Credential.Kubernetes = numbered(ca), k.kubernetes
	if k.server() && !k.kubernetes && m.chance() {
		put.TokenDigest = numbered(0)
	}
	if m.chance() {
		put.Directory = "directory"
	}
	old, known := m.keys[n]
	byAdmin := put.TokenDigest != nil || !k.server() && !k.kubernetes
	switch {
	case ca != m.ca:
		return c, block.ErrUnavailable
	case put.TokenDigest != nil && !m.token, !byAdmin && m.revoked[k.owner] && (!k.kubernetes || m.banned[k.owner]):
		return c, block.ErrPermission
	case known && old.owner != k.owner:
		return c, block.ErrExists
	case !known && m.nodes[k.owner] && put.Directory == "":
		return c, block.ErrInUse
	case !known:
		m.drop(func(o modelKey) bool { return o.owner == k.owner && (k.server() || o.kubernetes && k.kubernetes) })
	}
	if k.kubernetes {
		delete(m.revoked, k.owner)
	}
	k.outdated = old.outdated && !k.server()
	m.keys[n] = k
	return c, nil
}

func (m *keyModel) confirm() (*metapb.Command, error) {
	n := m.IntN(12)
	c := secure(&metapb.SecurityCommand{Kind: &metapb.SecurityCommand_ExtendCredential_{
		ExtendCredential: &metapb.SecurityCommand_ExtendCredential{Fingerprint: numbered(n), Confirmed: true}}})
	k, known := m.keys[n]
	if !known || k.server() {
		return c, block.ErrPermission
	}
	m.keys[n] = modelKey{k.owner, k.kubernetes, false}
	return c, nil
}

func (m *keyModel) register() (*metapb.Command, error) {
	owner, err := m.server(), block.ErrPermission
	for n, k := range m.keys {
		if k.owner == owner {
			m.keys[n], m.nodes[owner], err = modelKey{owner, k.kubernetes, false}, true, nil
		}
	}
	return registerNode(identity(owner).Name), err
}

func (m *keyModel) lockOut(owner string) {
	m.revoked[owner] = true
	if m.drop(func(k modelKey) bool { return k.owner == owner }) && (modelKey{owner: owner}).server() {
		m.token = false
	}
}

func (m *keyModel) remove() (*metapb.Command, error) {
	owner := m.server()
	if m.nodes[owner] {
		delete(m.nodes, owner)
		m.lockOut(owner)
	}
	return &metapb.Command{Level: Level, Kind: &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: identity(owner).Name}}}, nil
}

func (m *keyModel) revoke() (_ *metapb.Command, err error) {
	owner, undo := m.anyone(), m.chance()
	switch {
	case undo:
		delete(m.revoked, owner)
		delete(m.banned, owner)
	case m.nodes[owner]:
		err = block.ErrInUse
	default:
		m.banned[owner] = true
		m.lockOut(owner)
	}
	return revokeIdentity(owner, undo), err
}

func (m *keyModel) addToken() (*metapb.Command, error) {
	m.token = true
	return addToken(0), nil
}

func (m *keyModel) rotate() (*metapb.Command, error) {
	var servers []*metapb.Credential
	for _, n := range slices.Sorted(maps.Keys(m.keys)) {
		if k := m.keys[n]; k.server() {
			servers = append(servers, keyOf(k.owner, n))
		}
	}
	switch {
	case m.rotating:
		return rotateTo(m.ca+1, servers), block.ErrPrecondition
	case len(servers) > 0 && m.chance(): // the leader has not seen one of them enroll
		return rotateTo(m.ca+1, servers[1:]), block.ErrUnavailable
	}
	m.ca, m.rotating, m.token = m.ca+1, true, false
	for n, k := range m.keys {
		m.keys[n] = modelKey{k.owner, k.kubernetes, !m.nodes[k.owner]}
	}
	return rotateTo(m.ca, servers), nil
}

func (m *keyModel) finish() (_ *metapb.Command, err error) {
	finish := &metapb.SecurityCommand_FinishRotation{Now: 1}
	for _, owner := range slices.Sorted(maps.Keys(m.nodes)) {
		finish.Nodes = append(finish.Nodes, identity(owner).Name)
	}
	if m.rotating && len(m.nodes) > 0 && m.chance() { // the leader has not seen one of them register
		finish.Nodes, err = finish.Nodes[1:], block.ErrUnavailable
	} else {
		m.rotating = false
		m.drop(func(k modelKey) bool { return k.server() && k.outdated })
	}
	return secure(&metapb.SecurityCommand{Kind: &metapb.SecurityCommand_FinishRotation_{FinishRotation: finish}}), err
}

func (m *keyModel) matches(v *View) bool {
	s, keys, revoked := v.Security(), map[int]modelKey{}, map[string]bool{}
	for _, c := range s.Credentials {
		keys[int(c.Fingerprint[31])] = modelKey{c.Identity.Text(), c.Kubernetes, c.Outdated}
	}
	for _, id := range s.Revoked {
		revoked[id.Text()] = true
	}
	return maps.Equal(keys, m.keys) && maps.Equal(revoked, m.revoked) && len(s.Tokens) > 0 == m.token &&
		bytes.Equal(s.Trust.Ca, numbered(m.ca)) && v.RotatingCA() == m.rotating
}

func TestSecurityAgainstModel(t *testing.T) {
	t.Parallel()
	seed := rand.Uint64()
	t.Log("seed", seed)
	for round := range uint64(10) {
		m := &keyModel{Rand: rand.New(rand.NewPCG(seed, round)), keys: map[int]modelKey{}, nodes: map[string]bool{}, revoked: map[string]bool{}, banned: map[string]bool{}, ca: 1}
		operations := []func() (*metapb.Command, error){m.put, m.put, m.put, m.confirm, m.register, m.remove, m.revoke, m.addToken, m.rotate, m.finish}
		s := bootstrapped(t, firstSecurity(metapb.TLSMode_TLS_REQUIRED))
		for i := range 200 {
			c, want := operations[m.IntN(len(operations))]()
			if r := s.apply(c); !errors.Is(r.Err, want) || !m.matches(s.View()) {
				t.Fatalf("%v\nstate machine: %v, %v\nmodel: %v, %+v", c, r.Err, s.View().Security(), want, m)
			}
			if s.View().Try(c).Changed {
				t.Fatalf("repeating %v changes the state", c)
			}
			if i == 100 {
				s.State = throughSnapshot(t, s.State)
			}
		}
	}
}
