package plugin

import (
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/kubetest"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
)

// eventRig is a reporter with a fake API server and a fake clock.
type eventRig struct {
	t   *testing.T
	api *kubetest.API
	reporter
	now  time.Time
	seen int // events
}

func newEventRig(t *testing.T) *eventRig {
	api := kubetest.New(t)
	return &eventRig{t: t, api: api, reporter: reporter{api: api.Client(t), node: "n1", log: slog.New(slog.DiscardHandler)}, now: time.Now()}
}

// after repeats a survey for some time, and returns the new events.
func (r *eventRig) after(d time.Duration, survey ...node.Status) []kube.Event {
	for end := r.now.Add(d); r.now.Before(end); r.now = r.now.Add(surveyInterval) {
		r.report(r.t.Context(), survey, r.now)
	}
	events := r.api.Events()[r.seen:]
	r.seen += len(events)
	return events
}

func troubled(mounts ...string) node.Status {
	return node.Status{Volume: block.VolumeID{UUID: block.NewUUID()}, Mounts: mounts, Reason: "DeviceFailed", Message: "its device has failed"}
}

func TestEventsGoToTheClaim(t *testing.T) {
	const staging = "/var/lib/kubelet/plugins/kubernetes.io/csi/csi.gabion.dev/0f/globalmount"
	claim := kube.Reference{Kind: "PersistentVolumeClaim", APIVersion: "v1", Namespace: "shop", Name: "db", UID: "u1"}
	thisNode := kube.Reference{Kind: "Node", APIVersion: "v1", Name: "n1", UID: "n1"}
	for target, want := range map[string]kube.Reference{
		"/var/lib/kubelet/pods/p1/volumes/kubernetes.io~csi/pv/mount":            claim,
		"/var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices/publish/pv/p1": claim,
		"/var/lib/kubelet/pods/p1/volumes/kubernetes.io~csi/deleted/mount":       thisNode,
		"/var/lib/kubelet/pods/p1/volumes/kubernetes.io~csi/other/mount":         thisNode,
		"/mnt/pv": thisNode,
	} {
		r, s := newEventRig(t), troubled(staging, target)
		r.api.Bind("pv", s.Volume.String(), kube.Reference{Namespace: "shop", Name: "db", UID: "u1"})
		r.api.Bind("other", block.NewUUID().String(), claim)
		events := r.after(time.Minute, s)
		if len(events) != 1 || events[0].InvolvedObject != want || events[0].Type != kube.Warning || !strings.Contains(events[0].Message, "on node n1: "+s.Message) {
			t.Errorf("%s: %+v", target, events)
		}
	}
}

func TestEventsOfOneVolume(t *testing.T) {
	r, s := newEventRig(t), troubled()
	for _, step := range []struct {
		what, reason string
		lasts        time.Duration
		apiDown      bool
		want         []string
	}{
		{what: "a healthy volume", lasts: time.Hour},
		{what: "a failover", reason: "DeviceDisconnected", lasts: surveyInterval},
		{what: "its end", lasts: time.Hour},
		{what: "an outage", reason: "DeviceDisconnected", lasts: 2 * surveyInterval, want: []string{"DeviceDisconnected"}},
		{what: "a change within a minute", reason: "DeviceFailed", lasts: eventGap - surveyInterval},
		{what: "after that minute", reason: "DeviceFailed", lasts: eventRepeat, want: []string{"DeviceFailed"}},
		{what: "a lasting problem", reason: "DeviceFailed", lasts: time.Hour, want: []string{"DeviceFailed", "DeviceFailed"}},
		{what: "a recovery without an API server", lasts: time.Hour, apiDown: true},
		{what: "with one", lasts: time.Hour, want: []string{"VolumeRecovered"}},
	} {
		s.Reason = step.reason
		r.api.Down(step.apiDown)
		var got []string
		for _, e := range r.after(step.lasts, s) {
			got = append(got, e.Reason)
		}
		if !slices.Equal(got, step.want) {
			t.Errorf("%s: got %q, want %q", step.what, got, step.want)
		}
	}
}

func TestEventsOfAFullNodeAreSpread(t *testing.T) {
	r := newEventRig(t)
	var survey []node.Status
	for range node.MaxVolumes {
		survey = append(survey, troubled())
	}
	r.after(surveyInterval, survey...)
	for range node.MaxVolumes / eventsPerSurvey {
		if n := len(r.after(surveyInterval, survey...)); n != eventsPerSurvey {
			t.Fatalf("a survey caused %d events", n)
		}
	}
	if events := r.after(10*time.Minute, survey...); len(events) > 0 {
		t.Errorf("%d events were repeated early", len(events))
	}
	if r.after(surveyInterval); len(r.volumes) > 0 {
		t.Errorf("%d unstaged volumes are remembered", len(r.volumes))
	}
}
