package control_test

import (
	"fmt"
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"

	"github.com/gabion-storage/gabion/csi/driver"
)

// racks lists the racks in which a volume is accessible. Empty means all.
func racks(v *corev1.PersistentVolume) []string {
	if v.Spec.NodeAffinity == nil {
		return nil
	}
	var all []string
	for _, term := range v.Spec.NodeAffinity.Required.NodeSelectorTerms {
		for _, e := range term.MatchExpressions {
			if e.Key == driver.TopologyRack && e.Operator == corev1.NodeSelectorOpIn {
				all = append(all, e.Values...)
			}
		}
	}
	return all
}

func allowed(racks ...string) func(*storagev1.StorageClass) {
	return func(c *storagev1.StorageClass) {
		c.AllowedTopologies = []corev1.TopologySelectorTerm{{MatchLabelExpressions: []corev1.TopologySelectorLabelRequirement{{Key: driver.TopologyRack, Values: racks}}}}
	}
}

// inRack is the policy of volumes that never leave their rack. The lab has one server in each, so
// there is one replica.
var inRack = map[string]string{"access": "rack", "replicas": "1"}

// A volume with access: rack belongs to the rack of its first pod: a pod elsewhere waits, and is
// told why.
func TestAccessRack(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(inRack, late), "1Gi")
	s.pod("first", []string{"c"}, on("n2"))
	if got := racks(s.bound("c")); !slices.Equal(got, []string{"r2"}) {
		t.Errorf("it can be used in %v", got)
	}
	s.pod("elsewhere", []string{"c"}, on("n3"))
	s.says("Pod", "elsewhere", "FailedScheduling", "PersistentVolume's node affinity")
}

// B064: the volume and its pods stay in the racks that the class allows.
func TestB064AllowedTopologies(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("now", s.class(inRack, allowed("r4")), "1Gi")
	if got := racks(s.bound("now")); !slices.Equal(got, []string{"r4"}) {
		t.Errorf("it can be used in %v", got)
	}
	class := s.class(nil, late, allowed("r2", "r4"))
	for i := range 3 {
		claim, pod := fmt.Sprint("c", i), fmt.Sprint("p", i)
		s.claim(claim, class, "1Gi")
		s.pod(pod, []string{claim})
		if node := s.scheduled(pod); node != "n2" && node != "n4" {
			t.Errorf("a pod is on %s", node)
		}
		if rack := s.volume(s.bound(claim)).GetVolume().GetRack(); rack != "r2" && rack != "r4" {
			t.Errorf("a volume is in %s", rack)
		}
	}
	s.claim("outside", class, "1Gi")
	s.pod("outside", []string{"outside"}, on("n3"))
	s.says("Pod", "outside", "FailedScheduling", "volume")
}

// All claims of one pod get the same rack, although any rack would satisfy each claim.
func TestClaimsOfOnePod(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	class := s.class(inRack, late)
	claims := []string{"a", "b", "c"}
	for _, c := range claims {
		s.claim(c, class, "1Gi")
	}
	s.pod("p", claims)
	node := s.scheduled("p")
	first := racks(s.bound("a"))
	for _, c := range claims {
		v := s.bound(c)
		if got := racks(v); len(got) != 1 || !slices.Equal(got, first) {
			t.Errorf("%s can be used in %v, the first one in %v", c, got, first)
		}
		s.attached(v.Name, node)
	}
}

// With more racks than replicas, each volume has its replicas in three of them, the first where its
// pod is, and all racks are used.
func TestPlacement(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	class := s.class(map[string]string{"replicas": "3"}, late)
	used := map[string]bool{}
	for i := range 5 {
		claim, pod, node, home := fmt.Sprint("c", i), fmt.Sprint("p", i), fmt.Sprint("n", i+1), fmt.Sprint("r", i+1)
		s.claim(claim, class, "1Gi")
		s.pod(pod, []string{claim}, on(node))
		v := s.bound(claim)
		s.attached(v.Name, node)
		s.write(v, node, 0)
		var has []string
		for _, place := range s.volume(v).GetPlaces() {
			has, used[place.GetRack()] = append(has, place.GetRack()), true
		}
		slices.Sort(has)
		if len(slices.Compact(has)) != 3 || !slices.Contains(has, home) {
			t.Errorf("a volume of a pod in %s has copies in %v", home, has)
		}
	}
	if len(used) != 5 {
		t.Errorf("only %v have copies", used)
	}
}
