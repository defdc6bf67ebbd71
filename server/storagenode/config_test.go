package storagenode

import (
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/process"
)

func TestServerConfig(t *testing.T) {
	good := func() Config {
		return Config{Data: "/d", Disks: []string{"/x"}, Listen: "127.0.0.1", ExtentSize: 64 << 20, DefaultReplicas: 3, Options: process.Options{Node: "n", Rack: "r", Grace: time.Second}}
	}
	for name, c := range map[string]struct {
		change func(*Config)
		says   string // empty: fine
	}{
		"good":                 {func(*Config) {}, ""},
		"localhost":            {func(c *Config) { c.Listen = "localhost" }, ""},
		"insecure":             {func(c *Config) { c.Listen, c.Insecure = "10.0.0.1", true }, ""},
		"disk below data":      {func(c *Config) { c.Disks = []string{"/d/x"} }, ""},
		"all addresses":        {func(c *Config) { c.Listen = "0.0.0.0" }, ""},
		"TLS and insecure":     {func(c *Config) { c.TLS.Use, c.Insecure = TLSOn, true }, "contradict"},
		"lifetime too short":   {func(c *Config) { c.TLS.CertificateLifetime = time.Second }, "--certificate-lifetime"},
		"data on a disk":       {func(c *Config) { c.Data = "/x/d" }, "is inside --disk"},
		"data is a disk":       {func(c *Config) { c.Data = "/x" }, "is inside --disk"},
		"a disk twice":         {func(c *Config) { c.Disks = []string{"/x", "/y/../x"} }, "twice"},
		"empty disk":           {func(c *Config) { c.Disks = []string{""} }, "empty path"},
		"name with a space":    {func(c *Config) { c.Rack = "a b" }, "--rack"},
		"name that is no text": {func(c *Config) { c.Node = "a\xff" }, "--node"},
		"rack's name too long": {func(c *Config) { c.Rack = strings.Repeat("r", 129) }, "--rack"},
		"disk that is no text": {func(c *Config) { c.Disks = []string{"/x\xff"} }, "--disk"},
		"socket's path":        {func(c *Config) { c.NBDSocket = "/\xff" }, "--nbd-socket"},
		"name with a control":  {func(c *Config) { c.Node = "a\x01" }, "--node"},
		"odd extents":          {func(c *Config) { c.ExtentSize = 3 << 20 }, "power of two"},
		"no replicas":          {func(c *Config) { c.DefaultReplicas = 0 }, "1, 2 or 3"},
		"port too high":        {func(c *Config) { c.Ports.HTTP = 65536 }, "--http-port"},
		"too many incidents":   {func(c *Config) { c.CorruptionLimit = 1000 }, "--corruption-limit"},
		"overcommit too high":  {func(c *Config) { c.OvercommitLimit = 1001 }, "--overcommit-limit"},
		"a subnet":             {func(c *Config) { c.Advertise = "127.0.0.0/8" }, ""},
		"no subnet":            {func(c *Config) { c.Advertise = "127.0.0.0/33" }, "--advertise"},
		"no grace":             {func(c *Config) { c.Grace = 0 }, "--grace"},
		"bootstrap and join":   {func(c *Config) { c.Bootstrap, c.Join = true, "h:1" }, "--join"},
		"listen is no address": {func(c *Config) { c.Listen = "node-a" }, "--listen"},
		"no data":              {func(c *Config) { c.Data = "" }, "--data"},
		"no disk":              {func(c *Config) { c.Disks = nil }, "--disk"},
		"joins":                {func(c *Config) { c.Join, c.Ports.Raft = "n1:7400,[::1]:7400", 1 }, ""},
		"joins without disks":  {func(c *Config) { c.Disks, c.Join, c.Ports.Raft = nil, "n1:7400", 1 }, ""},
		"joins no address":     {func(c *Config) { c.Join, c.Ports.Raft = "n1:7400,n2", 1 }, "HOST:PORT"},
		"joins at any port":    {func(c *Config) { c.Join = "n1:7400" }, "--raft-port"},
	} {
		config := good()
		c.change(&config)
		err := config.Complete()
		if c.says == "" && err != nil || c.says != "" && (err == nil || !strings.Contains(err.Error(), c.says)) {
			t.Errorf("%s: got %v, want %q", name, err, c.says)
		}
	}
	c := good()
	if err := c.Complete(); err != nil || c.NBDSocket != "/d/nbd.sock" || c.Advertise != "127.0.0.1" {
		t.Errorf("defaults: %v %+v", err, c)
	}
	c.NBDSocket = noSocket
	if err := c.Complete(); err != nil || c.NBDSocket != "" {
		t.Errorf("--nbd-socket none: %v %+v", err, c)
	}
}
