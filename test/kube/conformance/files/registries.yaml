promoterE2eRegistry: localhost/e2e
