apiVersion: v2
name: izar
description: Serves open language models with three controllers and any number of agents
type: application
version: 0.6.0
kubeVersion: ">=1.25.0-0"
