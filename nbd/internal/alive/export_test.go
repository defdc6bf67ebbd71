package alive

// Accepted lets a fake greeter report what Greet reports.
var Accepted = accepted
