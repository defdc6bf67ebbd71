package alive

// Connected lets a fake greeter report what Greet reports.
var Connected = connected
