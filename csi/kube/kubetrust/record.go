package kubetrust

import (
	"crypto/x509"
	"fmt"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// The keys of the ConfigMap. The chart's start script reads keyCluster.
const (
	keyCluster = "cluster"
	keyVersion = "version"
	keyMode    = "mode"
	keyCAs     = "ca.crt"
)

// Record is the public part of a cluster's security state.
type Record struct {
	Cluster block.ClusterID
	Version uint64 // of the state
	Mode    metapb.TLSMode
	CAs     []*x509.Certificate // empty exactly if the mode is off
}

// newRecord describes a cluster. Its state is nil while TLS is off.
func newRecord(cluster block.ClusterID, state *metapb.Security) (r Record, err error) {
	trust := state.GetTrust()
	r = Record{Cluster: cluster, Version: state.GetVersion(), Mode: trust.GetMode()}
	if r.Mode != metapb.TLSMode_TLS_OFF {
		r.CAs, err = pki.TrustedCAs(trust)
	}
	return r, err
}

func (r Record) data() map[string]string {
	return map[string]string{
		keyCluster: r.Cluster.String(),
		keyVersion: strconv.FormatUint(r.Version, 10),
		keyMode:    r.Mode.Text(),
		keyCAs:     string(pki.EncodeCertificates(r.CAs)),
	}
}

// parseRecord is the inverse of data. It ignores unknown keys. With an error, it returns the fields
// that precede the invalid one.
func parseRecord(data map[string]string) (r Record, err error) {
	invalid := func(key string) error {
		return fmt.Errorf("%w: key %s has the invalid value %.40q", block.ErrCorrupt, key, data[key])
	}
	cluster, err := block.ParseUUID(data[keyCluster])
	if err != nil {
		return r, invalid(keyCluster)
	}
	r.Cluster.UUID = cluster
	version, err := strconv.ParseUint(data[keyVersion], 10, 64)
	if err != nil {
		return r, invalid(keyVersion)
	}
	r.Version = version
	mode, known := metapb.TLSMode_value["TLS_"+strings.ToUpper(data[keyMode])]
	if !known {
		return r, invalid(keyMode)
	}
	r.Mode = metapb.TLSMode(mode)
	if r.Mode == metapb.TLSMode_TLS_OFF {
		return r, nil
	}
	if r.CAs, err = pki.ParseCertificates([]byte(data[keyCAs])); err != nil {
		return r, invalid(keyCAs)
	}
	return r, nil
}
