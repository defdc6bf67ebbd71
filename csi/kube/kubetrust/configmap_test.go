package kubetrust

import (
	"crypto/x509"
	"maps"
	"net/http"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

func newCluster() block.ClusterID { return block.ClusterID{UUID: block.NewUUID()} }

func requiredRecord(t testing.TB) Record {
	ca, err := pki.NewCA()
	testkit.Check(t, err)
	return Record{Cluster: newCluster(), Version: 5, Mode: metapb.TLSMode_TLS_REQUIRED, CAs: []*x509.Certificate{ca.Certificate}}
}

func TestPublish(t *testing.T) {
	required := requiredRecord(t)
	off, other := Record{Cluster: required.Cluster}, Record{Cluster: newCluster()}
	damaged := required.data()
	damaged[keyCAs] = "x"
	for name, x := range map[string]struct {
		before, meanwhile map[string]string
		publish, want     Record
		versions          int // of the ConfigMap
		err               error
	}{
		"off":             {publish: off, want: off, versions: 1},
		"newer":           {before: off.data(), publish: required, want: required, versions: 1},
		"unchanged":       {before: required.data(), publish: required, want: required},
		"damaged":         {before: damaged, publish: required, want: required, versions: 1},
		"stale":           {before: required.data(), publish: off, want: required},
		"overtaken":       {meanwhile: required.data(), publish: off, want: required, versions: 1},
		"another cluster": {before: other.data(), publish: required, want: other, err: block.ErrPrecondition},
	} {
		t.Run(name, func(t *testing.T) {
			api := newFakeAPI(t)
			api.change(func() { maps.Copy(api.data, x.before); api.afterRead = x.meanwhile })
			wantError(t, api.client.Publish(t.Context(), x.publish), x.err, "")
			got, err := api.client.Read(t.Context())
			testkit.Check(t, err)
			api.change(func() {
				if !maps.Equal(got.data(), x.want.data()) || api.version != x.versions {
					t.Errorf("got %v after %d writes, want %v after %d", got.data(), api.version, x.want.data(), x.versions)
				}
			})
		})
	}
}

// No missing or damaged content reads as mode off.
func TestReadRefusals(t *testing.T) {
	api, r := newFakeAPI(t), requiredRecord(t)
	_, err := api.client.Read(t.Context())
	wantError(t, err, block.ErrUnavailable, "no server has published")
	for key := range r.data() {
		api.change(func() { api.data = r.data(); api.data[key] = "x" })
		_, err = api.client.Read(t.Context())
		wantError(t, err, block.ErrCorrupt, "key "+key)
	}
	api.change(func() { api.status = http.StatusNotFound })
	_, err = api.client.Read(t.Context())
	wantError(t, err, block.ErrNotFound, "kubectl -n storage create configmap gabion-trust")
}

func FuzzRecord(f *testing.F) {
	d := requiredRecord(f).data()
	f.Add(d[keyCluster], d[keyVersion], d[keyMode], d[keyCAs])
	f.Fuzz(func(t *testing.T, cluster, version, mode, cas string) {
		r, err := parseRecord(map[string]string{keyCluster: cluster, keyVersion: version, keyMode: mode, keyCAs: cas})
		if err != nil {
			return
		}
		again, err := parseRecord(r.data())
		if err != nil || !maps.Equal(again.data(), r.data()) || (len(r.CAs) == 0) != (r.Mode == metapb.TLSMode_TLS_OFF) {
			t.Fatalf("%v became %v: %v", r.data(), again.data(), err)
		}
	})
}

func FuzzRelease(f *testing.F) {
	for _, text := range []string{"a/b", "a", "/b", "a/b/c", "a/b\n"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		var o Options
		if err := o.Release.Set(text); o.Enabled() != (err == nil) || err == nil && o.Release.String() != text {
			t.Fatalf("%q became %q: %v", text, o.Release, err)
		}
	})
}
